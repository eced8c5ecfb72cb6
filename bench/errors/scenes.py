"""The incidents. Each begins with the measured traffic, and is cancelled when that ends."""

import asyncio
import enum
import signal
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from bench.errors.fault import Fault
from bench.errors.site import HOSTS, SPARE_HOST, Site
from tests.rig.web_servers import wait_for_port

FAULTY_HOST: Final = HOSTS[0]
OLD_POD_EXITS_S: Final = 15
FROZEN_S: Final = 20
UPTIME_S: Final = 3
OUTAGE_S: Final = 30

Incident = Callable[[Site, str], Coroutine[None, None, None]]
"""Gets the site, and the first key of `FAULTY_HOST`."""


class Victims(enum.Enum):
    """The keys that an incident concerns directly."""

    HOST = enum.auto()
    KEY = enum.auto()
    ALL = enum.auto()


@dataclass(frozen=True, slots=True)
class Scene:
    label: str
    incident: Incident
    victims: Victims = Victims.HOST
    policy: Mapping[str, object] = field(default_factory=dict)

    def other_keys(self, host_by_key: Mapping[str, str]) -> list[str]:
        """Return the keys that the incident does not concern directly."""
        match self.victims:
            case Victims.HOST:
                return [key for key, host in host_by_key.items() if host != FAULTY_HOST]
            case Victims.KEY:
                return [key for key in host_by_key if key != first_faulty_key(host_by_key)]
            case Victims.ALL:
                return []


def first_faulty_key(host_by_key: Mapping[str, str]) -> str:
    return next(key for key, host in host_by_key.items() if host == FAULTY_HOST)


async def lasting_fault(fault: Fault, site: Site, _key: str) -> None:
    site.set_fault(FAULTY_HOST, fault)


async def unready_release(site: Site, _key: str) -> None:
    """The rollout stops at its first pod. An old pod exits later, as in a node drain."""
    site.set_fault(SPARE_HOST, Fault(handlers_fail=True, check_fails=True))
    await site.start_host(SPARE_HOST, version="2")
    await asyncio.sleep(OLD_POD_EXITS_S)
    await site.hosts.stop(FAULTY_HOST)


async def frozen_worker(site: Site, _key: str) -> None:
    site.hosts.send_signal(FAULTY_HOST, signal.SIGSTOP)
    await asyncio.sleep(FROZEN_S)
    site.hosts.send_signal(FAULTY_HOST, signal.SIGCONT)


async def crash_loop(site: Site, _key: str) -> None:
    while True:
        await site.hosts.kill_and_wait(FAULTY_HOST)
        await wait_for_port(site.port_by_host[FAULTY_HOST])
        await asyncio.sleep(UPTIME_S)


async def poison_key(site: Site, key: str) -> None:
    for host in HOSTS:
        site.set_fault(host, Fault(poison_key=key))


async def node_outage(site: Site, _key: str) -> None:
    if site.nodes is not None:
        (name,) = site.nodes.names
        await site.nodes.kill(name)
        await asyncio.sleep(OUTAGE_S)
        await site.nodes.start(name)


SCENES: Final = {
    "failing": Scene(
        "One worker responds with 500, and fails its check",
        partial(lasting_fault, Fault(handlers_fail=True, check_fails=True)),
    ),
    "hung": Scene("Its handlers and its check hang", partial(lasting_fault, Fault(hangs=True))),
    "release": Scene("A new release never gets ready, and an old pod exits", unready_release),
    "unnoticed": Scene(
        "One worker responds with 500, but passes its check",
        partial(lasting_fault, Fault(handlers_fail=True)),
    ),
    "frozen": Scene(f"One is frozen for {FROZEN_S} s", frozen_worker),
    "crashes": Scene(f"One crashes {UPTIME_S} s after each start", crash_loop),
    "poison": Scene("Each request for one key kills its worker", poison_key, Victims.KEY),
    "outage": Scene(f"The nodes are down for {OUTAGE_S} s", node_outage, Victims.ALL),
    "continue": Scene(
        "The same, with `on_lease_loss=continue`",
        node_outage,
        Victims.ALL,
        policy={"on_lease_loss": "continue"},
    ),
}
