"""The incidents. Each knows only `Fleet`, so both systems face the same faults and random draws."""

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any, Final

from tests.fleet.incidents.fleet import Fleet
from tests.fleet.incidents.worker import Fault

ROLLOUT_GAP_S: Final = 5.0
NOTICE_S: Final = 30.0

Range = tuple[float, float]


async def crash_loop(
    fleet: Fleet[Any],
    slot: int = 0,
    uptime_s: Range = (60, 120),
    times: int | None = None,
    *,
    needs_tenants: bool = False,
) -> None:
    """The slot's processes are killed after a random uptime, whatever they run.

    With `needs_tenants`, the uptime counts from the end of a process's first start of a tenant.
    """
    fleet.targets.add(slot)
    rng = fleet.rng(slot)
    for _ in itertools.islice(itertools.count(), times):
        if needs_tenants:
            await fleet.workers[slot].has_worked.wait()
        await asyncio.sleep(rng.uniform(*uptime_s))
        await fleet.crash(slot)


async def brief_crash_loop(fleet: Fleet[Any], slots: Sequence[int] = (0, 1)) -> None:
    """These slots crash four times, about 3 s after each start, and then stay up."""
    await asyncio.gather(*(crash_loop(fleet, slot, (2.4, 3.6), times=4) for slot in slots))


async def bad_release(fleet: Fleet[Any], uptime_s: float, slots: Sequence[int] = (0,)) -> None:
    """These slots get a release that crashes about `uptime_s` after each start."""

    async def roll_out(slot: int, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await fleet.deploy(slot, "v2")
        await crash_loop(fleet, slot, (0.8 * uptime_s, 1.2 * uptime_s))

    fleet.targets.update(slots)
    await asyncio.gather(*(roll_out(slot, ROLLOUT_GAP_S * n) for n, slot in enumerate(slots)))


async def poison_tenant(fleet: Fleet[Any], uptime_s: float = 20.0) -> None:
    """A tenant kills its worker now, and `uptime_s` after each of its later starts."""

    async def supervise(slot: int) -> None:
        while True:
            await fleet.restart(slot)

    key = fleet.setup.tenants[0]
    first_slot = fleet.slot_of(key)
    fleet.targets.add(first_slot)
    fleet.environment.poison[key] = uptime_s
    fleet.workers[first_slot].kill()
    await asyncio.gather(*map(supervise, fleet.workers))


async def recurring_fault(fleet: Fleet[Any], fault: Fault, length_s: Range, slot: int = 0) -> None:
    """About once a minute, a worker has this fault for a random time."""
    fleet.targets.add(slot)
    rng = fleet.rng(slot)
    while True:
        fault_s = rng.uniform(*length_s)
        period_s = rng.uniform(54, 66)
        fleet.log(f"== slot {slot} has {fault.name} for {fault_s:.1f} s")
        with fleet.workers[slot].having(fault):
            await asyncio.sleep(fault_s)
        await asyncio.sleep(period_s - fault_s)


async def hung_tasks(fleet: Fleet[Any], slot: int = 0) -> None:
    """Every call of one process hangs from now on, while its event loop runs."""
    fleet.targets.add(slot)
    with fleet.workers[slot].having(Fault.HUNG_CALLS):
        await asyncio.Event().wait()


async def reclaimed_machine(fleet: Fleet[Any], slot: int = 0) -> None:
    """Every 3 min the slot's machine gets 30 s of notice. A new one runs 60 s after the notice."""
    for number in itertools.count():
        host = fleet.workers[slot].host
        for worker in fleet.workers.values():
            if worker.host == host:
                worker.give_notice()
        await asyncio.sleep(NOTICE_S)
        await _replace_host(fleet, host, f"spot{number}", after_s=60 - NOTICE_S)
        await asyncio.sleep(120)


async def lost_machine(fleet: Fleet[Any], slot: int = 0) -> None:
    """The slot's machine is lost without notice. A new one runs 5 min later."""
    await _replace_host(fleet, fleet.workers[slot].host, "spare", after_s=300)


async def _replace_host(fleet: Fleet[Any], old: str, new: str, after_s: float) -> None:
    slots = fleet.lose_host(old)
    fleet.targets.update(slots)
    await asyncio.sleep(after_s)
    for slot in slots:
        fleet.start(slot, host=new)
