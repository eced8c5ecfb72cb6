"""Check that an executor in any language never runs a shard beside its next owner.

Runs COMMAND against a private node, behind a proxy that delays, drops and replaces responses.
Several copies run at once. COMMAND must:

  - join the namespace $SHARDCTL_NAMESPACE as $SHARD_EXECUTOR, through the two URLs in
    $SHARDCTL_ENDPOINTS, which are separated by a comma;
  - begin a line on stdout with "start KEY" before a shard's work, and with "stop KEY" after it,
    without buffering;
  - take about half a second for each stop, and leave on SIGTERM.

It may take a minute to start, and may exit when it loses its lease. Let it listen on port 0; each
copy has its own $TMPDIR. If a script starts it, let the script use `exec`. The leases last 7 or
10 s. Other output is ignored. An exit ends all shards, and a killed child process ends those that
it started, unless it wrote through /dev/stdout.

The exit status is 0 if all scenarios pass, 1 if one fails, and otherwise 2.
"""

import argparse
import asyncio
import logging
import signal
import sys
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

import msgspec
import uvloop

from coordinator.conformance import report
from coordinator.conformance.deadline_events import DEADLINE_EVENTS
from coordinator.conformance.results import Outcome, Result, UnusableCommandError, overall
from coordinator.conformance.scenario import Scenario
from coordinator.conformance.scenarios import SCENARIOS
from coordinator.conformance.suite import check
from coordinator.node import StartError
from shard_coordinator._support.plurals import counted

_STATUSES: Final = {Outcome.PASSED: 0, Outcome.FAILED: 1, Outcome.NOT_CHECKED: 2}


def _scenario_names(text: str) -> list[str]:
    names = text.lower().replace("-", "_").replace(",", " ").split()
    known = [scenario.name for scenario in SCENARIOS]
    for name in names or [text]:
        if name not in known:
            raise argparse.ArgumentTypeError(
                f"no scenario {name!r}; choose from {', '.join(known)}"
            )
    return names


def _event_lines() -> Iterator[str]:
    for title, events in DEADLINE_EVENTS.items():
        yield f"\n{title}:"
        for event, names in events.items():
            yield f"  {event} ({', '.join(names) or 'no scenario'})"


def _parser() -> argparse.ArgumentParser:
    listed = (
        f"  {rule}\n      {', '.join(scenario.name for scenario in scenarios)}"
        for rule, scenarios in groupby(SCENARIOS, lambda scenario: scenario.rule)
    )
    parser = argparse.ArgumentParser(
        prog="shard-coordinator conformance",
        usage="%(prog)s [-h] [--only NAME] [--json] -- COMMAND...",
        description=__doc__,
        epilog="\n".join(["scenarios:", *listed, *_event_lines()]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only",
        action="extend",
        type=_scenario_names,
        metavar="NAME",
        help="run only this scenario; repeat the option, or separate names by commas",
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print the results as one JSON object, each `passed`, `failed` or `not_checked`",
    )
    parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND",
        help="the executor and its arguments",
    )
    return parser


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


async def _check(command: Sequence[str], scenarios: Sequence[Scenario]) -> report.Report:
    results: dict[str, Result] = {}

    def add(result: Result) -> None:
        results[result.name] = result
        _say(report.progress(result, len(results), len(scenarios)))

    _say(f"Starting the command. Then {counted(len(scenarios), 'scenario')} will run.")
    error: UnusableCommandError | None = None
    try:
        await check(command, scenarios, add)
    except UnusableCommandError as unusable:
        error = unusable
    except (StartError, OSError) as failure:
        error = UnusableCommandError(f"The check itself failed: {failure!r}")
    ordered = [results[scenario.name] for scenario in scenarios if scenario.name in results]
    return report.Report(
        result=overall(ordered, is_complete=error is None),
        error=str(error or ""),
        error_output=error.output if error else (),
        scenarios=ordered,
        not_run=[scenario.name for scenario in SCENARIOS if scenario.name not in results],
    )


async def _run(command: Sequence[str], scenarios: Sequence[Scenario], *, as_json: bool) -> int:
    """Run the check until it ends or a signal arrives, and return the exit status."""
    checking = asyncio.create_task(_check(command, scenarios))
    signals: list[int] = []

    def interrupt(number: int) -> None:
        if not signals:  # a second Ctrl-C must not cancel the clean-up
            checking.cancel()
        signals.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, interrupt, number)
    await asyncio.wait([checking])
    if signals:
        _say("Interrupted. The check is incomplete.")
        return 128 + signals[0]
    result = checking.result()
    if as_json:
        print(msgspec.json.encode(result).decode())
    elif result.scenarios:
        print(report.text(result), flush=True)
    if result.error:
        _say(report.error_text(result))
    return _STATUSES[result.result]


def main(argv: Sequence[str]) -> int:
    """Check the command, and return the exit status."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not command:
        parser.error("name the command that runs your executor, after --")
    chosen = [one for one in SCENARIOS if not arguments.only or one.name in arguments.only]
    logging.disable()  # the node would report each fault of each scenario
    return uvloop.run(_run(command, chosen, as_json=arguments.json))
