"""Run and check the whole system on one machine.

Uses three nodes with real load and the default balancer policy. Starts from hash placement on eight
executors, balances, adds two executors, drains a host, and kills the leader and an executor, while
routers check every owner. The exit status is 0 only if the fleet is balanced and nothing was lost.
"""

import argparse
import asyncio
import contextlib
import logging
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
from rich.console import Console

from coordinator.demo import view
from coordinator.demo.display_state import DisplayState
from coordinator.demo.fleet import StepError
from coordinator.demo.monitor import Monitor
from coordinator.demo.processes import Processes
from coordinator.demo.scenario import SECONDS_DEFAULT, SECONDS_MIN, Scenario
from coordinator.demo.summary import Summary, show, summarise
from coordinator.demo.workload import Workload, read_series
from shard_coordinator import ShardCoordinatorError
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.parsing.values import expand_home, parse_duration

INTERRUPTED = 130
"""The conventional exit status after Ctrl-C."""


@dataclass(slots=True)
class Demo:
    """One demo run and its summary."""

    folder: Path
    seconds: float
    stays: bool
    publish: Callable[[Summary], None]
    summary: Summary | None = None

    async def run(self) -> None:
        """Run the demo. All its processes are stopped afterwards, even on failure."""
        began_at = lease_now_s()
        display = DisplayState(self.seconds)
        async with Processes(self.folder) as processes:
            monitor = Monitor(self.folder, processes, Workload(read_series(), began_at), display)
            scenario = Scenario(monitor, self.seconds)
            failure = await self._run_scenario(scenario, monitor)
            result = summarise(
                scenario.measured,
                monitor.fleet.tenures(),
                monitor.fleet.lookups(),
                lease_now_s() - began_at,
            )
            if failure:
                result.faults.insert(0, failure)
                result.ok = False
            self.summary = result
            self.publish(result)
            if self.stays:
                urls = " ".join(monitor.fleet.nodes.urls)
                print(f"nodes stay at {urls} until Ctrl-C", file=sys.stderr, flush=True)
                await asyncio.Event().wait()

    async def _run_scenario(self, scenario: Scenario, monitor: Monitor) -> str:
        """Run the scenario with the live view and return its error, if any."""
        display = monitor.display
        background = [asyncio.create_task(view.show(display)), asyncio.create_task(_tick(display))]
        failure = ""
        try:
            await scenario.run()
            display.phase = "done"
        except (StepError, ShardCoordinatorError, TimeoutError, RuntimeError) as error:
            failure = f"while {display.phase}: {error or type(error).__name__}"
        finally:
            try:
                await monitor.close()
            except StepError as error:
                failure = failure or str(error)
            for task in background:
                task.cancel()
            await asyncio.gather(*background, return_exceptions=True)
        return failure


async def _tick(display: DisplayState) -> None:
    began_at = lease_now_s()
    while True:
        display.elapsed_s = lease_now_s() - began_at
        await asyncio.sleep(0.1)


async def _run_until_signalled(demo: Demo) -> None:
    """Run the demo, shutting down cleanly on SIGINT or SIGTERM."""
    running = asyncio.create_task(demo.run())
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, running.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await running


def _seconds(text: str) -> float:
    value = parse_duration(text)
    if value is None or not SECONDS_MIN <= value <= 3600.0:
        raise argparse.ArgumentTypeError(f"must be between {SECONDS_MIN:g} and 3600 seconds")
    return value


def _publish(result: Summary, *, as_json: bool) -> None:
    """Print the summary. With `as_json`, text goes to stderr and JSON to stdout."""
    show(result, Console(stderr=as_json))
    if as_json:
        print(msgspec.json.encode(result).decode(), flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="shard-coordinator demo", description=__doc__)
    parser.add_argument(
        "--seconds",
        type=_seconds,
        default=SECONDS_DEFAULT,
        metavar="N",
        help=f"approximate duration (default {SECONDS_DEFAULT:g}, at least {SECONDS_MIN:g})",
    )
    parser.add_argument("--json", action="store_true", help="print the summary as one JSON line")
    parser.add_argument("--stay", action="store_true", help="keep the nodes until Ctrl-C")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep settings, logs and records")
    return parser


def main(argv: Sequence[str]) -> int:
    """Run the demo and print its summary."""
    parser = _parser()
    args = parser.parse_args(argv)
    if args.keep is not None:
        args.keep = Path(expand_home(args.keep))
        try:
            args.keep.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            parser.error(f"--keep: cannot create {args.keep}: {error.strerror}")
        if any(args.keep.glob("*.notes")):
            parser.error(f"--keep: {args.keep} has the records of another run; use a new folder")
    folder: Path = args.keep or Path(tempfile.mkdtemp(prefix="shard-coordinator-demo-"))
    # Log the client kit to a file so that it does not disturb the live view.
    logging.basicConfig(filename=folder / "demo.log", level=logging.INFO)
    demo = Demo(folder, args.seconds, args.stay, partial(_publish, as_json=args.json))
    asyncio.run(_run_until_signalled(demo))
    if demo.summary is None:
        print("interrupted; everything was stopped", file=sys.stderr)
        status = INTERRUPTED
    else:
        status = 0 if demo.summary.ok else 1
    if args.keep is None and status != 1:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        print(f"settings, logs and records are in {folder}", file=sys.stderr)
    return status
