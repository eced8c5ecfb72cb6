"""A host's lock files in memory, on which the kit's real crash detection runs in virtual time."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import Final

from shard_coordinator.executor.crashes.name_lock import MachineLock
from shard_coordinator.executor.crashes.task_lock import TaskLock
from tests.fleet.process import NAMESPACE


@dataclass(slots=True)
class LockFolder:
    """The lock files of one host, by executor name."""

    incarnations: dict[str, str] = field(default_factory=dict)
    held: set[str] = field(default_factory=set)
    next_release: asyncio.Event = field(default_factory=asyncio.Event)

    def release(self, name: str) -> None:
        self.held.remove(name)
        self.next_release.set()
        self.next_release = asyncio.Event()


class MemoryLock(MachineLock):
    """Behaves like the default `TaskLock` of a process without children."""

    grace_s = TaskLock.grace_s

    def __init__(self, folder: LockFolder, name: str) -> None:
        super().__init__("unused", NAMESPACE, name)
        self._folder: Final = folder
        self._name: Final = name
        self._is_held = False
        self._is_closed = False

    def take(self) -> bool:
        if not self._is_closed and self._name not in self._folder.held:
            self._is_held = True
            self._folder.held.add(self._name)
            self.predecessor = self._folder.incarnations.get(self._name, "")
        return self._is_held

    def write(self, incarnation: str) -> None:
        if self.take():
            self._folder.incarnations[self._name] = incarnation
        self.predecessor = ""

    def erase(self) -> None:
        if self._is_held:
            self._folder.incarnations.pop(self._name, None)

    def close(self) -> None:
        """Release the lock for good, as the kernel does when the process ends."""
        if self._is_held:
            self._folder.release(self._name)
        self._is_held = False
        self._is_closed = True

    def exited_siblings(self) -> dict[str, str]:
        if self._is_closed:
            return {}
        files = self._folder.incarnations.items()
        return {name: incarnation for name, incarnation in files if name not in self._folder.held}

    async def wait_for_exit(self, timeout_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._folder.next_release.wait()
        return True

    def forget(self, name: str, incarnation: str) -> None:
        if self.exited_siblings().get(name) == incarnation:
            del self._folder.incarnations[name]
