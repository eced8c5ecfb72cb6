"""What happens to a fleet that fits in its memory."""

import asyncio
import signal
from collections.abc import Callable, Coroutine
from typing import Final, NamedTuple

from bench.memory.fleet import Fleet
from bench.memory.worker import HOSTS, HOT_FILE, SIZE_MIB_BY_TENANT

DEPLOY_STEP_S: Final = 10
AWAY_S: Final = 25
RESTART_GAP_S: Final = 6


class Scene(NamedTuple):
    label: str
    play: Callable[[Fleet], Coroutine[None, None, None]]


async def hot_tenants(fleet: Fleet) -> None:
    """Two of the smallest tenants become busy."""
    smallest = sorted(SIZE_MIB_BY_TENANT, key=SIZE_MIB_BY_TENANT.__getitem__)[:2]
    (fleet.hosts.root / HOT_FILE).write_text(" ".join(smallest))


async def deploy(fleet: Fleet) -> None:
    for host in HOSTS:
        await fleet.hosts.stop(host)
        await fleet.start(host)
        await asyncio.sleep(DEPLOY_STEP_S)


async def lost_machine(fleet: Fleet) -> None:
    await fleet.hosts.stop(HOSTS[0], signal.SIGKILL)
    await asyncio.sleep(AWAY_S)
    await fleet.start(HOSTS[0])


async def restart_all(fleet: Fleet) -> None:
    await asyncio.gather(*map(fleet.hosts.stop, HOSTS))
    for host in HOSTS:
        await fleet.start(host)
        await asyncio.sleep(RESTART_GAP_S)


SCENES: Final = {
    "skew": Scene("No incident, but two tenants become busy", hot_tenants),
    "deploy": Scene("A deploy stops one worker at a time", deploy),
    "lost": Scene(f"A machine is away for {AWAY_S} s", lost_machine),
    "restart": Scene(f"All restart, {RESTART_GAP_S} s apart", restart_all),
}
