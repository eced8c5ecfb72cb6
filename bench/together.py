"""Runs several mostly idle experiments at a time."""

import argparse
import asyncio
import traceback
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from bench.cli import create_round_folder, positive_int, print_log_tails
from tests.rig.results import print_progress

START_GAP_S: Final = 8.0
"""Starting a fleet takes far more CPU than running it, so no two are started at once."""


def add_at_once_option(parser: argparse.ArgumentParser, default: int) -> None:
    """Add the `--at-once` option."""
    text = f"how many fleets run at a time; default {default}"
    parser.add_argument("--at-once", type=positive_int, default=default, metavar="N", help=text)


async def run_together[Run, Outcome](
    root: Path,
    runs: Sequence[Run],
    play: Callable[[Path, Run], Awaitable[Outcome]],
    at_once: int,
) -> tuple[list[tuple[Run, Outcome]], list[str]]:
    """Play each run in a new folder. One that raises does not end the others.

    Returns the outcomes in the order of `runs`, and a line for each run that raised.
    """
    slots, start_gate = asyncio.Semaphore(at_once), asyncio.Lock()
    outcomes: dict[int, Outcome] = {}
    failures = []

    async def play_in_slot(index: int, run: Run) -> None:
        async with slots:
            await start_gate.acquire()
            asyncio.get_running_loop().call_later(START_GAP_S, start_gate.release)
            folder = create_round_folder(root)
            try:
                outcomes[index] = await play(folder, run)
            except Exception as error:  # noqa: BLE001 - reported as a failure
                print_log_tails(folder)
                traceback.print_exc()
                failures.append(f"{run}: {error!r}")
            else:
                print_progress(f"{run}: {outcomes[index]}")

    await asyncio.gather(*(play_in_slot(index, run) for index, run in enumerate(runs)))
    return [(runs[index], outcomes[index]) for index in sorted(outcomes)], failures
