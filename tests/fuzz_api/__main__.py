"""Fuzzes three real nodes with requests generated from /openapi.json.

`python -m tests.fuzz_api [--json]`. Runs one schemathesis process per node concurrently, each with
its own seed, until `--cases` requests are sent: valid ones, invalid ones and sequences that follow
OpenAPI links. Exits with 0 if all responses match the document, none is an undocumented server
error, no node logs a failure and all nodes end in the same state. Exits with 1 otherwise, or 2 if
schemathesis is missing.

A *case* is one generated request, and a *round* is one run of schemathesis against every node. A
*finding* is a response that disagrees with the document, or a request that failed in the network.
"""

import argparse
import asyncio
import importlib.util
import json
import os
import re
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final

from tests.rig.processes import Processes
from tests.rig.results import print_progress
from tests.system.cluster import NodeProcesses
from tests.waiting import until

HERE: Final = Path(__file__).parent
CASES: Final = 20_000
ROUND_TIMEOUT_S: Final = 3_600.0
"""A round takes some minutes; several times that on a busy machine."""
EQUAL_REPLICAS_TIMEOUT_S: Final = 30.0
ERROR_LINE: Final = re.compile(r"Traceback|request_failed|CRITICAL|node_failed")
"""Log output that no request should cause."""
SERVER_ERROR_CODE: Final = "ST101"
"""The failure code of schemathesis for a 5xx response."""
SHOWN_MAX: Final = 40
"""The summary lists at most this many findings, and as many log lines."""


async def run_schemathesis(
    processes: Processes, node: str, nodes: NodeProcesses, *, seed: int, examples: int, folder: Path
) -> dict[str, Any]:
    """Run schemathesis once against one node and return its counts and findings."""
    report = folder / f"{node}-{seed}.json"
    os.environ["FUZZ_API_REPORT"] = str(report)  # hooks.py writes it
    os.environ["SCHEMATHESIS_HOOKS"] = "tests.fuzz_api.hooks"
    name = f"schemathesis-{node}"
    process = await processes.start(
        name,
        [
            *(sys.executable, "-m", "schemathesis.cli", "--config-file"),
            *(str(HERE / "schemathesis.toml"), "run", f"{nodes.api_urls[node]}/openapi.json"),
            *[f"--header={key}: {value}" for key, value in nodes.headers.items()],
            *("--seed", str(seed), "--max-examples", str(examples), "--no-shrink"),
            *("--request-timeout", "30", "--continue-on-failure", "--no-color"),
        ],
    )
    async with asyncio.timeout(ROUND_TIMEOUT_S):
        await process.wait()
    await processes.close_stdin_and_wait(name, 5.0)
    if not report.exists():
        raise RuntimeError(f"schemathesis gave no report, see {folder / (name + '.log')}")
    result: dict[str, Any] = json.loads(report.read_text())
    return result


async def replicas_become_equal(nodes: NodeProcesses) -> bool:
    try:
        return bool(await until(nodes.replicas_are_equal, EQUAL_REPLICAS_TIMEOUT_S))
    except TimeoutError:
        return False


def logged_errors(folder: Path, names: list[str]) -> list[str]:
    """Return the node log lines that match `ERROR_LINE`."""
    return [
        f"{name}: {line}"
        for name in names
        for line in (folder / f"{name}.log").read_text(errors="replace").splitlines()
        if ERROR_LINE.search(line)
    ]


async def fuzz(arguments: argparse.Namespace, folder: Path) -> dict[str, Any]:
    """Run rounds until enough cases are sent, and return the summary."""
    started_at = time.monotonic()
    counts: Counter[str] = Counter()
    findings: list[dict[str, Any]] = []
    async with Processes(folder) as processes:
        nodes = NodeProcesses(folder, processes, has_tokens=True)
        await nodes.start_all()
        seed = arguments.seed
        while counts["cases"] < arguments.cases:
            reports = await asyncio.gather(
                *[
                    run_schemathesis(
                        processes,
                        name,
                        nodes,
                        seed=seed + number,
                        examples=arguments.examples,
                        folder=folder,
                    )
                    for number, name in enumerate(nodes.names)
                ]
            )
            seed += len(nodes.names)
            for report in reports:
                counts.update(report["counts"])
                findings += report["findings"]
            print_progress(f"{counts['cases']} cases, {len(findings)} findings")
            await nodes.wait_until_ready(nodes.names)
        await nodes.create_namespace_with_retries("after-fuzzing")  # writes still commit
        are_replicas_equal = await replicas_become_equal(nodes)
        await nodes.close_connections()
    return {
        "cases": counts["cases"],
        "seeds": [arguments.seed, seed - 1],
        "undocumented_5xx": sum(
            1 for failure in findings if failure["code"] in {SERVER_ERROR_CODE, "network"}
        ),
        "disagreements": len(findings),
        # These requests fit the schema, but break a rule that it cannot express. They are no
        # findings.
        "rejected_by_rules_outside_the_schema": counts["rejected_by_rules_outside_the_schema"],
        "statuses": {
            key.removeprefix("status_"): number
            for key, number in sorted(counts.items())
            if key.startswith("status_")
        },
        "log_errors": logged_errors(folder, nodes.names)[:SHOWN_MAX],
        "replicas_agree": are_replicas_equal,
        "seconds": round(time.monotonic() - started_at, 1),
        "findings": findings[:SHOWN_MAX],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz_api", description=__doc__)
    parser.add_argument("--cases", type=int, default=CASES, help=f"minimum cases ({CASES})")
    parser.add_argument("--examples", type=int, default=60, help="per operation and round (60)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first run (1)")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--keep", type=Path, help="keep logs in this directory")
    arguments = parser.parse_args()
    if importlib.util.find_spec("schemathesis") is None:
        sys.stderr.write("schemathesis is missing; run pip install --group fuzz in the checkout\n")
        return 2
    with tempfile.TemporaryDirectory() as scratch:
        folder = arguments.keep or Path(scratch)
        folder.mkdir(parents=True, exist_ok=True)
        summary = asyncio.run(fuzz(arguments, folder))
    if arguments.json:
        print(json.dumps(summary))
    else:
        print(json.dumps(summary, indent=2))
    is_good = not summary["disagreements"] and not summary["log_errors"]
    return 0 if is_good and summary["replicas_agree"] else 1


if __name__ == "__main__":
    sys.exit(main())
