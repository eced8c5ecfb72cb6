"""Measures an application with the middleware, in turns with one that keeps its state elsewhere.

CPU is that of all server processes: the web servers, the database, the coordinator's node and the
proxy. It is read while the callers keep sending, so it includes periodic work such as saves. Ratios
are taken within a round, since the machine's speed varies.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from bench.samples import Samples
from bench.web.servers import App, AppServer, running_app
from bench.web.sizes import Sizes
from bench.web.traffic import Caller, Traffic
from tests.rig.cpu import tree_cpu_s
from tests.rig.web_servers import WAIT_S, Servers


class Side(NamedTuple):
    app: App
    name: str
    crash_loses: str = ""


class Turn(NamedTuple):
    """The result of one side in one round."""

    cpu_s_each: float
    per_s: float
    forwarded_fraction: float
    database_cpu_s_each: float = 0.0


@dataclass(frozen=True, slots=True)
class Comparison:
    """One workload, and the two applications that serve it."""

    title: str
    ours: Side
    theirs: Side
    traffic: Callable[[AppServer, Sizes], Traffic]
    workers: int = 2
    has_proxy: bool = False
    lead_in_s: float = 0.2
    """Unmeasured traffic before each turn. It must cover the delay of any background saves."""
    is_short: bool = False
    """Whether its turns take half the usual time."""
    shows_database: bool = False
    """Whether it has columns for the CPU of the database's own processes."""

    async def __call__(self, launcher: Servers, sizes: Sizes, samples: Samples) -> None:
        """Run all rounds, and add a row for each side."""
        async with contextlib.AsyncExitStack() as stack:
            senders = {}
            for side in (self.ours, self.theirs):
                server = await stack.enter_async_context(
                    running_app(launcher, side.app, self.workers, has_proxy=self.has_proxy)
                )
                senders[side] = (
                    self.traffic(server, sizes),
                    server.root_pids(launcher),
                    server.store.pids,
                )
            order, turn_s = list(senders), sizes.turn_s / (2 if self.is_short else 1)
            for side in order:
                await run_turn(*senders[side], 0, sizes.warm_up_s)
            # Speed varies more than the other figures, so it gets more rounds, unless there is one.
            for _ in range(2 * sizes.rounds - 1):
                turns = {
                    side: await run_turn(*senders[side], self.lead_in_s, turn_s) for side in order
                }
                self.record(samples, ours=turns[self.ours], theirs=turns[self.theirs])
                order.reverse()
            for traffic, *_ in senders.values():
                await traffic.check()

    def record(self, samples: Samples, *, ours: Turn, theirs: Turn) -> None:
        """Add one round. The first two ratios favour the middleware if they are above 1."""
        our_row, their_row = (f"{self.title}: {side.name}" for side in (self.ours, self.theirs))
        samples.add(our_row, "Their CPU ÷ ours", theirs.cpu_s_each / ours.cpu_s_each)
        samples.add(our_row, "Our rate ÷ theirs", ours.per_s / theirs.per_s)
        for row, turn in ((our_row, ours), (their_row, theirs)):
            samples.add(row, "CPU for each", turn.cpu_s_each, "s")
            samples.add(row, "Rate", turn.per_s, "/s")
        samples.add(our_row, "Forwarded", 100 * ours.forwarded_fraction, "%")
        if self.shows_database and theirs.database_cpu_s_each:
            ratio = ours.database_cpu_s_each / theirs.database_cpu_s_each
            samples.add(our_row, "Database's CPU, ours ÷ theirs", ratio)
            for row, turn in ((our_row, ours), (their_row, theirs)):
                samples.add(row, "Database's CPU for each", turn.database_cpu_s_each, "s")
        for row, side in ((our_row, self.ours), (their_row, self.theirs)):
            if side.crash_loses:
                samples.set_text(row, "A crash loses", side.crash_loses)


async def run_turn(
    traffic: Traffic, pids: list[int], database_pids: list[int], lead_in_s: float, duration_s: float
) -> Turn:
    """Run all callers in a closed loop, and measure the time after the lead-in."""
    completed, forwarded, is_over = 0, 0.0, False
    has_progress = asyncio.Event()

    async def repeat(call: Caller) -> None:
        nonlocal completed, forwarded
        while not is_over:
            forwarded_fraction = await call()
            completed, forwarded = completed + 1, forwarded + forwarded_fraction
            has_progress.set()

    async with (
        asyncio.timeout(WAIT_S + duration_s),  # a lost response or message ends here
        traffic.callers() as callers,
        asyncio.TaskGroup() as tasks,
    ):
        for call in callers:
            tasks.create_task(repeat(call))
        await asyncio.sleep(lead_in_s)
        database_before_s = tree_cpu_s(database_pids)
        cpu_before_s, began_at = tree_cpu_s(pids), time.monotonic()
        completed, forwarded = 0, 0.0
        has_progress.clear()
        await asyncio.sleep(duration_s)
        await has_progress.wait()
        cpu_used_s, elapsed_s = tree_cpu_s(pids) - cpu_before_s, time.monotonic() - began_at
        database_s, is_over = tree_cpu_s(database_pids) - database_before_s, True
        return Turn(
            cpu_used_s / completed,
            completed / elapsed_s,
            forwarded / completed,
            database_s / completed,
        )
