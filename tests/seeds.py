"""Makes a test in virtual time repeatable. `TEST_SEED` selects one of its possible runs.

Three things vary between runs: the kit's jitter, the order of sets of strings, and the time at
which the clock starts. That time would be the machine's uptime. It decides how deadlines are
rounded, and so which of two simultaneous timers runs first.
"""

import asyncio
import os
import random
import shlex
from types import SimpleNamespace

import pytest

from shard_coordinator._support import forks
from shard_coordinator.testing import LocalCluster
from tests.clock import start_time_for

SEED = os.environ.get("TEST_SEED") or "0"
HASH_SEED = os.environ.get("PYTHONHASHSEED") or "random"
"""Python reads it at its start, so the Makefile sets it."""


def seed_test(patch: pytest.MonkeyPatch) -> None:
    """Seed each generator that the kit creates, and the clock of a cluster that is entered."""
    seeds, enter = random.Random(SEED), LocalCluster.__aenter__

    class SeededRandom(random.Random):
        def __init__(self):
            super().__init__(seeds.getrandbits(64))

    async def enter_at_seeded_time(cluster):
        set_start_time()
        return await enter(cluster)

    patch.setattr(forks, "random", SimpleNamespace(Random=SeededRandom))
    patch.setattr(LocalCluster, "__aenter__", enter_at_seeded_time)
    patch.setenv("TEST_SEED", SEED)  # for the fleet tests' `RepeatableLoop`
    # Real nodes need different hash seeds, or no test would see their states depend on one.
    patch.delenv("PYTHONHASHSEED", raising=False)


def set_start_time() -> None:
    """Set the clock of a loop that is about to use virtual time, unless the clock is in use."""
    loop = asyncio.get_running_loop()
    is_unused = "time" not in getattr(loop, "__dict__", ()) and len(asyncio.all_tasks()) == 1
    # A subclass sets its own start, so that a command such as `tests.fleet.lives` can repeat a run.
    if is_unused and type(loop) is asyncio.SelectorEventLoop:
        start_s = start_time_for(SEED)
        loop.time = lambda: start_s


def seed_variables() -> str:
    """Return the shell's assignments that give a command the present seeds."""
    return f"TEST_SEED={shlex.quote(SEED)} PYTHONHASHSEED={HASH_SEED}"


def how_to_repeat(test_id: str) -> str:
    """Return the command that runs a test with the present seeds."""
    return f"{seed_variables()} .venv/bin/python -m pytest {shlex.quote(test_id)}"
