"""What an incident can do to a fleet, and what that costs the tenants."""

import asyncio
import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from tests.fleet.harness import Trace
from tests.fleet.incidents.meter import WorkMeter
from tests.fleet.incidents.setup import Setup
from tests.fleet.incidents.worker import Environment, Worker

BOOT_S: Final = 1.0
LAUNCH_GAP_S: Final = 0.3
WARM_UP_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Losses:
    """Shares of the working time, from 0 to 1."""

    lost: float
    """Of all tenants. A poison tenant never works."""
    bystanders: float
    """Of the tenants that began in a slot at which the incident is not aimed."""
    worst: float
    """Of the healthy tenant that lost most."""


class Fleet[WorkerT: Worker](ABC):
    """The slots, and the supervisor that starts their processes."""

    def __init__(self, setup: Setup, trace: Trace | None = None) -> None:
        self.setup: Final = setup
        self.workers: Final[dict[int, WorkerT]] = {}
        """The latest process of each slot, which may have ended."""
        self.targets: Final[set[int]] = set()
        """The slots at which the incident is aimed."""
        self.environment: Final = Environment(setup, self._update_meter)
        self._trace: Final = trace
        self._processes: Final[list[WorkerT]] = []
        self._releases: Final[dict[int, str]] = {}
        self._crash_counts: Final[Counter[int]] = Counter()
        self._first_slots: dict[str, int] = {}
        self._time: Final = asyncio.get_running_loop().time
        self._began_at = self._time()
        self._meter = WorkMeter(self.now())

    def now(self) -> float:
        """Return the seconds since the incident began."""
        return self._time() - self._began_at

    def rng(self, slot: int) -> random.Random:
        """Return a new generator whose draws depend only on the seed and the slot."""
        return random.Random(f"{self.setup.seed} {slot}")

    def counts(self) -> list[int]:
        """Return the number of running tenants in each slot."""
        return [len(self.workers[slot].tenants) for slot in sorted(self.workers)]

    def slot_of(self, key: str) -> int:
        """Return the slot in which this tenant runs."""
        [slot] = (slot for slot, worker in self.workers.items() if key in worker.tenants)
        return slot

    def log(self, line: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.now():8.1f} {line}")

    # Actions

    def start(self, slot: int, *, release: str | None = None, host: str | None = None) -> None:
        """Start a process at once, by default with the slot's last release and host."""
        if release is not None:
            self._releases[slot] = release
        if host is None:
            host = self.workers[slot].host if slot in self.workers else self.setup.host(slot)
        self.log(f"== slot {slot} starts on {host}")
        self.workers[slot] = self._create_worker(slot, host, self._releases.get(slot, "v1"))
        self._processes.append(self.workers[slot])

    async def restart(self, slot: int) -> None:
        """Wait for the slot's process to end. Then start the next, as its supervisor would."""
        await self.workers[slot].has_ended.wait()
        delays_s = self.setup.restart_delays_s
        delay_s = delays_s[min(self._crash_counts[slot], len(delays_s) - 1)]
        self._crash_counts[slot] += 1
        await asyncio.sleep(delay_s + BOOT_S)
        self.start(slot)

    async def crash(self, slot: int) -> None:
        """Kill the slot's process, and return when the next has started."""
        self.log(f"== slot {slot} crashes with {len(self.workers[slot].tenants)} tenants")
        self.workers[slot].kill()
        await self.restart(slot)

    async def deploy(self, slot: int, release: str) -> None:
        """Stop the slot's process in an orderly way, and then start this release."""
        self.workers[slot].terminate()
        await self.workers[slot].has_ended.wait()
        await asyncio.sleep(BOOT_S)
        self.start(slot, release=release)

    def lose_host(self, host: str) -> list[int]:
        """End a machine with all its processes, and return their slots."""
        self.log(f"== {host} is lost")
        slots = [slot for slot, worker in self.workers.items() if worker.host == host]
        for slot in slots:
            self.workers[slot].kill()
        return slots

    # Playing an incident

    async def warm_up(self) -> None:
        """Start the workers and let them run. Measurements count from the end of this call."""
        for slot in range(self.setup.workers):
            self.start(slot)
            await asyncio.sleep(LAUNCH_GAP_S)
        await asyncio.sleep(WARM_UP_S)
        if sum(self.counts()) != len(self.setup.tenants):
            raise RuntimeError(f"not every tenant runs before the incident: {self.counts()}")
        self._first_slots = {key: self.slot_of(key) for key in self.setup.tenants}
        self._began_at = self._time()
        self._meter = WorkMeter(self.now())
        self._update_meter()

    def losses(self) -> Losses:
        """Return the losses since the incident began."""
        tenants, now = self.setup.tenants, self.now()
        bystanders = [key for key in tenants if self._first_slots[key] not in self.targets]
        healthy = [key for key in tenants if key not in self.environment.poison]
        return Losses(
            lost=self._meter.lost(tenants, now),
            bystanders=self._meter.lost(bystanders, now),
            worst=max(self._meter.lost([key], now) for key in healthy),
        )

    async def aclose(self) -> None:
        """Kill every process, and raise the first error that one of them had."""
        for worker in self._processes:
            worker.kill()
        tasks = [worker.task for worker in self._processes]
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    @abstractmethod
    def _create_worker(self, slot: int, host: str, release: str) -> WorkerT: ...

    def _update_meter(self) -> None:
        rates: dict[str, float] = {}
        for worker in self._processes:
            if worker.tenants:
                rates |= worker.rates()
        self._meter.set_rates(rates, self.now())


Incident = Callable[[Fleet[Any]], Awaitable[object]]
"""It may return early, or run until it is cancelled at the end of the measured time."""
