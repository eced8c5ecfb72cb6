"""A worker process and its tenants' tasks, whichever system assigns the tenants."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from tests.fleet.incidents.setup import Setup

TENANT_START_S: Final = 1.0
CALL_S: Final = 0.5
PAUSE_S: Final = 5.0
"""A tenant loads its state, and then makes a call after each pause."""

InUse = Callable[[], contextlib.AbstractContextManager[object]]


class Fault(Enum):
    """What can be wrong with a living process."""

    BLOCKED_LOOP = auto()
    NO_NETWORK = auto()
    NO_LINK_TO_NODES = auto()
    HUNG_CALLS = auto()


STOPS_WORK: Final = frozenset({Fault.BLOCKED_LOOP, Fault.NO_NETWORK, Fault.HUNG_CALLS})


@dataclass(slots=True)
class Environment:
    """What the workers of one fleet share."""

    setup: Setup
    on_change: Callable[[], None]
    """Called after each change that can affect a tenant's work."""
    poison: dict[str, float] = field(default_factory=dict)
    """The tenants that kill their worker, and how many seconds after their start."""


class Worker(ABC):
    """One process, from the end of its boot until it exits or is killed."""

    def __init__(self, environment: Environment, slot: int, host: str) -> None:
        self.slot: Final = slot
        self.host: Final = host
        self.tenants: Final[set[str]] = set()
        """Those that have loaded their state here, and still run."""
        self.faults: Final[set[Fault]] = set()
        self.has_worked: Final = asyncio.Event()
        """Set when the first tenant has loaded its state here."""
        self.has_ended: Final = asyncio.Event()
        self._environment: Final = environment
        self._setup: Final = environment.setup
        self.task: Final = asyncio.create_task(self._run_until_ended())

    def rates(self) -> dict[str, float]:
        """Return the share of each working tenant's demand that is served."""
        if self.faults & STOPS_WORK:
            return {}
        capacity = self._setup.capacity(self.slot)
        demand = len(self.tenants) * self._setup.tenant_load
        rate = capacity / max(capacity, demand)
        return dict.fromkeys(self.tenants - self._environment.poison.keys(), rate)

    @contextlib.contextmanager
    def having(self, fault: Fault) -> Iterator[None]:
        """Give the process this fault during the block."""
        self.faults.add(fault)
        self._apply_faults()
        try:
            yield
        finally:
            self.faults.discard(fault)
            self._apply_faults()

    def kill(self) -> None:
        """End as on SIGKILL."""
        self._end()
        self.task.cancel()

    @abstractmethod
    def terminate(self) -> None:
        """Exit as on SIGTERM."""

    @abstractmethod
    def give_notice(self) -> None:
        """Announce that the machine will be taken away."""

    @abstractmethod
    async def _run(self) -> None:
        """Call `_serve` for each tenant that this process should run."""

    async def _run_until_ended(self) -> None:
        try:
            await self._run()
        finally:
            self._end()

    def _end(self) -> None:
        self.has_ended.set()
        self.tenants.clear()
        self._environment.on_change()

    def _apply_faults(self) -> None:
        self._environment.on_change()

    async def _serve(self, key: str, in_use: InUse) -> None:
        """The tenant's task. It ends only by cancellation, or when a call times out."""
        with in_use():
            await asyncio.sleep(TENANT_START_S)
        with self._running(key):
            if (crash_after_s := self._environment.poison.get(key)) is not None:
                await asyncio.sleep(crash_after_s - TENANT_START_S)
                self.kill()
            while True:
                with in_use():
                    await self._call()
                await asyncio.sleep(PAUSE_S)

    @contextlib.contextmanager
    def _running(self, key: str) -> Iterator[None]:
        if not self.has_ended.is_set():
            self.tenants.add(key)
            self.has_worked.set()
        self._environment.on_change()
        try:
            yield
        finally:
            self.tenants.discard(key)
            self._environment.on_change()

    async def _call(self) -> None:
        if Fault.HUNG_CALLS in self.faults:
            await asyncio.wait_for(asyncio.Event().wait(), self._setup.timeout_s)
        await asyncio.sleep(CALL_S)
