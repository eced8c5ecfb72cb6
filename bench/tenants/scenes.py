"""The scenes. Each disturbs a fleet in the same way for every system, and yields its figures."""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from bench.tenants.fleet import Fleet
from bench.tenants.systems import HOST
from bench.tenants.workers.app import LEASE_S
from tests.rig.cpu import tree_cpu_s
from tests.rig.link import Link

WORKER_COUNT: Final = 4
DEPLOY_PAUSE_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Sizes:
    tenants: int = 1_000
    many_tenants: int = 10_000
    rest_s: float = 22.0
    """The pause after the first placement, in which our balancer measures the new tenants."""
    even_timeout_s: float = 120.0
    window_s: float = 30.0
    """How long CPU use is measured."""


QUICK: Final = Sizes(200, 400, even_timeout_s=25.0, window_s=3.0)

Rows = AsyncIterator[tuple[str, float, str]]
"""The label, value and unit of each figure."""
Scene = Callable[[Fleet, Sizes], Rows]


async def _start_workers(fleet: Fleet, count: int = WORKER_COUNT) -> float:
    """Return the seconds until all tenants run."""
    up_at = await fleet.start(*(f"w-{number}" for number in range(count)))
    await fleet.wait_until_all_run()
    await fleet.settle()  # the first worker may have taken them all
    return fleet.ledger.last_start_at - up_at


async def _rest(seconds: float) -> None:
    """Pause, so that the next event has no fixed timing relative to polls and heartbeats."""
    await asyncio.sleep(seconds + random.uniform(0.0, 2.0))


async def first_placement(fleet: Fleet, sizes: Sizes) -> Rows:
    placed_s = await _start_workers(fleet)
    yield "First start: until all are placed", placed_s, "s"
    after_hold_s = fleet.ledger.last_start_at - fleet.servers.hold_ends_at
    yield "First start: without a new namespace's wait", min(placed_s, after_hold_s), "s"
    mean = fleet.tenant_count / WORKER_COUNT
    yield "First start: fullest worker ÷ mean", max(fleet.counts) / mean, ""
    await _rest(sizes.rest_s)


async def idle(fleet: Fleet, sizes: Sizes) -> Rows:
    groups = {"servers": fleet.servers.pids, "workers": fleet.workers.pids}
    before_s = {name: tree_cpu_s(pids) for name, pids in groups.items()}
    await asyncio.sleep(sizes.window_s)
    for name, pids in groups.items():
        used_s = tree_cpu_s(pids) - before_s[name]
        yield f"Idle: CPU seconds a minute, {name}", used_s * 60 / sizes.window_s, ""


async def add_worker(fleet: Fleet, sizes: Sizes) -> Rows:
    up_at = await fleet.start("added")
    even_at = await fleet.wait_until_even(sizes.even_timeout_s)
    yield "Added worker: until it has its share", even_at - up_at, "s"


async def kill(fleet: Fleet, _: Sizes) -> Rows:
    await _rest(0.0)
    figures = fleet.begin_scene()
    await fleet.kill(fleet.fullest())
    await fleet.wait_until_all_run()
    yield "`kill -9`: until its tenants run", figures.longest_gap_s, "s"


async def kill_and_restart(fleet: Fleet, _: Sizes) -> Rows:
    await _rest(0.0)
    figures, name = fleet.begin_scene(), fleet.fullest()
    await fleet.kill(name)
    await fleet.start(name)
    await fleet.wait_until_all_run()
    yield "`kill -9` and restart: until its tenants run", figures.longest_gap_s, "s"


async def deploy(fleet: Fleet, sizes: Sizes) -> Rows:
    """Restart the workers in turn under their names, as systemd or a StatefulSet does."""
    if not fleet.names:
        await _start_workers(fleet)
        await _rest(sizes.rest_s)
    figures = fleet.begin_scene()
    for name in fleet.names:
        await asyncio.sleep(DEPLOY_PAUSE_S)
        await fleet.stop(name)
        up_at = await fleet.start(name)
    even_at = await fleet.wait_until_even(sizes.even_timeout_s)
    await fleet.settle()
    yield "Rolling deploy: until even again", even_at - up_at, "s"
    yield "Rolling deploy: restarts per tenant", figures.restarts / fleet.tenant_count, ""


async def restart_all(fleet: Fleet, _: Sizes) -> Rows:
    names = fleet.names
    await fleet.stop(*names)
    up_at = await fleet.start(*names)
    all_run_at = await fleet.wait_until_all_run()
    yield "All workers restart: until all run", max(0.0, all_run_at - up_at), "s"


async def partition(fleet: Fleet, _: Sizes) -> Rows:
    """Stall one worker's connections to the servers, without closing them, for two leases."""
    links = [Link(port) for port in fleet.servers.ports]
    with contextlib.ExitStack() as stack:
        ports = []
        for link in links:
            relay = await asyncio.start_server(link.relay, HOST, 0)
            stack.callback(relay.close)
            stack.callback(link.refuse)
            ports.append(relay.sockets[0].getsockname()[1])
        await fleet.start("cut-off", relay_ports=ports)
        await _start_workers(fleet, WORKER_COUNT - 1)
        await _rest(0.0)
        figures = fleet.begin_scene()
        for link in links:
            link.is_passing.clear()
        fleet.ledger.record_loss(fleet.workers.running["cut-off"].pid, time.monotonic())
        await asyncio.sleep(2 * LEASE_S)
        await fleet.wait_until_all_run()
        yield "Partitioned worker: until others run its tenants", figures.longest_gap_s, "s"
        for link in links:
            link.repair()
        await asyncio.sleep(LEASE_S / 2)  # the delayed responses must not revive its tasks
        await fleet.stop("cut-off")


async def lose_primary(fleet: Fleet, _: Sizes) -> Rows:
    figures = fleet.begin_scene()
    await fleet.servers.lose_primary()
    await asyncio.sleep(1.5 * LEASE_S)
    await fleet.settle()
    yield "Leader or primary lost: restarts per tenant", figures.restarts / fleet.tenant_count, ""
    yield "Leader or primary lost: longest gap", figures.longest_gap_s, "s"
