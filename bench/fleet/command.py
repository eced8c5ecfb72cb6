"""How a fleet with no policy balances and recovers, through the public kit in virtual time.

Level: every shard runs, and the hottest executor is within 1.25 times a lower bound on the best
placement. Exit status 0 only when every requirement is met.
"""

import argparse
import gc
import itertools
import logging
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Final

from bench.cli import make_parser
from bench.fleet import report
from bench.fleet.peers import PEERS, under
from tests.fleet.harness import Case, Result, run
from tests.fleet.loads import FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY
from tests.fleet.stability import STABILITY
from tests.rig.results import machine, progress, publish

SCENARIOS: Final = {one.__name__: one for one in (*RECOVERY, *STABILITY, mixed)}


def _seeds(text: str) -> range:
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if not match or not (seeds := range(int(match[1]), int(match[2] or match[1]) + 1)):
        raise argparse.ArgumentTypeError(f"expected a seed or a range such as 0-9, got {text!r}")
    return seeds


def _options(argv: Sequence[str]) -> argparse.Namespace:
    parser = make_parser("fleet", __doc__)
    parser.epilog = "\n".join(f"{name:25} {one.__doc__}" for name, one in SCENARIOS.items())
    add = parser.add_argument
    add("names", nargs="*", metavar="SCENARIO", help="listed below; default: all")
    add("--seeds", type=_seeds, default=range(1), metavar="A-B", help="default: 0")
    add("--size", type=int, help="executors, at least 3; default: the scenario's own number")
    add("--loads", choices=FILES, help="load file; default: each in turn, by seed")
    add("--patience", type=int, default=0, metavar="S", help="wait beyond a missed deadline")
    add("--trace", action="store_true", help="print events and each executor's load/shards")
    add("--compare", action="store_true", help="also run the Uber rule and the Mergify rule")
    options = parser.parse_args(argv)
    if unknown := [name for name in options.names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {', '.join(unknown)}; --help lists them")
    if options.size is not None and options.size < 3:
        parser.error("--size must be at least 3")
    if options.patience < 0:
        parser.error("--patience must not be negative")
    return options


def main(argv: Sequence[str]) -> int:
    options = _options(argv)
    logging.basicConfig(level=logging.ERROR)
    gc.set_threshold(50_000)
    say: Callable[[str], None] = progress if options.json else partial(print, flush=True)
    results: dict[str, dict[str, list[Result]]] = {}
    failed: dict[str, str] = {}
    say(report.HEADER)
    for name, seed in itertools.product(options.names or SCENARIOS, options.seeds):
        loads = options.loads or list(FILES)[seed % len(FILES)]
        case = Case(seed, options.size, loads, options.patience)
        methods = {"ours": SCENARIOS[name]}
        if options.compare:
            methods |= {method: under(peer, SCENARIOS[name]) for method, peer in PEERS.items()}
        for method, scenario in methods.items():
            result = run(scenario, case, say if options.trace else None)
            results.setdefault(name, {}).setdefault(method, []).append(result)
            say(report.line(name, method, case, result))
            if method == "ours" and result.unmet:
                say("\n".join(f"    UNMET {one}" for one in result.unmet))
                failed[f"{name}:{seed}"] = "; ".join(result.unmet)
    runs = len(results) * len(options.seeds)
    say(f"{len(failed)} of {runs} runs failed in {time.process_time():.0f} CPU s")
    if failed:
        say(" ".join(failed))
    if options.json:
        summary = {
            "ok": not failed,
            "failures": [f"{where}: {what}" for where, what in failed.items()],
            "tables": [asdict(report.table(results))],
            **machine(),
        }
        publish(report.rows(results), summary, as_json=True)
    return 1 if failed else 0
