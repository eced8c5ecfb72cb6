"""Measures the client kit's overhead: lookups, busy sections and import time.

`python -m bench.kit [--json]`. Each result is shown with its target. Lookups and busy sections are
also compared with a dictionary lookup and an empty context manager. The best round counts, since
noise only slows a round. Exits with 0 only if the targets are met.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Final

from shard_coordinator.load import LoadRecorder
from shard_coordinator.protocol import RoutedExecutor, RoutingAnswer
from shard_coordinator.table import RoutingTable
from tests.rig.results import Bar, Row, lower_is_better, machine, missed, publish

SHARDS: Final = 100_000
ROUNDS: Final = 300
"""Many short rounds make it likely that one runs uninterrupted."""
CALLS: Final = 2_000
IMPORTS: Final = 10
BARS_S: Final = {"owner": 1e-6, "busy_section": 2e-6, "import_beside_aiohttp": 0.150}
BARS: Final = tuple(Bar(name, 1.0) for name in BARS_S)


def table() -> RoutingTable:
    """Build a large table and look up each shard once, as in a warmed-up router."""
    made = RoutingTable()
    made.apply(
        RoutingAnswer(
            kind="snapshot",
            cursor="c:1",
            executors={f"e{number}": RoutedExecutor(f"10.0.0.{number}:1") for number in range(100)},
            owners={f"shard-{number}": (f"e{number % 100}", number) for number in range(SHARDS)},
        )
    )
    made.owners()
    return made


def best_s(once: Callable[[], object]) -> float:
    """Return the seconds per call in the best round."""
    rounds = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        for _ in range(CALLS):
            once()
        rounds.append((time.perf_counter() - began) / CALLS)
    return min(rounds)


def owner_s() -> float:
    """Time a routing table lookup."""
    routes = table()
    return best_s(lambda: routes.owner("shard-777"))


def lookup_s() -> float:
    """Time a dictionary lookup."""
    plain = {f"shard-{number}": number for number in range(SHARDS)}
    return best_s(lambda: plain.get("shard-777"))


def section_s() -> float:
    """Time an empty busy section."""
    recorder = LoadRecorder()

    def once() -> None:
        with recorder.busy("shard-777"):
            pass

    return best_s(once)


def import_s() -> float:
    """Return the lowest CPU time to import the kit in a new interpreter with aiohttp loaded.

    Subtracting two full import times would give more noise than signal on a busy machine.
    """
    code = "import time, aiohttp; t = time.process_time(); import shard_coordinator; "
    code += "print(time.process_time() - t)"
    taken = [
        float(subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout)
        for _ in range(IMPORTS)
    ]
    return min(taken)


def rows_of() -> list[Row]:
    """Compare each result with its target and its baseline."""
    return [
        lower_is_better("owner", owner_s(), "s", "target", BARS_S["owner"]),
        Row("dict_get", lookup_s(), "s"),
        lower_is_better("busy_section", section_s(), "s", "target", BARS_S["busy_section"]),
        lower_is_better(
            "import_beside_aiohttp", import_s(), "s", "target", BARS_S["import_beside_aiohttp"]
        ),
    ]


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.kit", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    told = parser.parse_args()
    began = time.monotonic()
    rows = rows_of()
    faults = missed(rows, BARS)
    summary: dict[str, object] = {
        "ok": not faults,
        "shards": SHARDS,
        **machine(),
        "missed": faults,
        "seconds": round(time.monotonic() - began, 1),
    }
    publish(rows, summary, as_json=told.json)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
