"""Creates the shards that lookups ask for, with one command for keys that arrive together."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from coordinator.core.commands import DeclareShards, Outcome, Refused
from coordinator.store.store import ReplicatedStore
from shard_coordinator._support.tasks import retrieve_error, shielded

KEYS_MAX: Final = 128
"""Keys per command, which takes under a millisecond to apply."""

Refusals = dict[str, Refused]


class Declarations:
    """The declarations in progress on this node."""

    def __init__(
        self, store: ReplicatedStore, execute: Callable[[DeclareShards], Awaitable[Outcome]]
    ) -> None:
        """`execute` commits a command, like `ReplicatedStore.execute`."""
        self._store = store
        self._execute = execute
        self._tasks: dict[tuple[str, str], asyncio.Task[Refusals]] = {}
        """The task that declares each namespace and key."""
        self._open: dict[str, tuple[list[str], asyncio.Task[Refusals]]] = {}
        """By namespace, the keys of a task that has not started yet."""
        self._committing: dict[str, asyncio.Task[Refusals]] = {}
        """By namespace, the task that began to commit last, until it ends."""

    async def declare(self, namespace: str, keys: Collection[str]) -> Refusals:
        """Declare shards, even if the caller is cancelled. Raises like `execute`."""
        tasks = [self._tasks.get((namespace, key)) or self._join(namespace, key) for key in keys]
        refusals: Refusals = {}
        for task in dict.fromkeys(tasks):
            refusals |= await shielded(task)
        return {key: refusals[key] for key in keys if key in refusals}

    def _join(self, namespace: str, key: str) -> asyncio.Task[Refusals]:
        group = self._open.get(namespace)
        if group is None or len(group[0]) >= KEYS_MAX:
            keys: list[str] = []
            task = asyncio.get_running_loop().create_task(self._run(namespace, keys))
            task.add_done_callback(retrieve_error)  # its callers may leave before they wait for it
            group = self._open[namespace] = keys, task
        group[0].append(key)
        self._tasks[namespace, key] = group[1]
        return group[1]

    async def _run(self, namespace: str, keys: list[str]) -> Refusals:
        if not keys:  # an eager task factory has begun this task inside `_join`
            await asyncio.sleep(0)
        task = self._tasks[namespace, keys[0]]
        try:
            # Owners can be chosen only once the previous keys are in the state. The wait costs
            # little, because Raft also holds a proposal back until the previous ones commit.
            if previous := self._committing.get(namespace):
                await asyncio.wait([previous])
            self._open.pop(namespace, None)
            self._committing[namespace] = task
            return await self._commit(namespace, keys)
        finally:
            if self._committing.get(namespace) is task:
                del self._committing[namespace]
            for key in keys:
                del self._tasks[namespace, key]

    async def _commit(self, namespace: str, keys: list[str]) -> Refusals:
        command = DeclareShards(namespace=namespace, keys=tuple(keys), are_temporary=True)
        outcome = self._store.check(command)  # lookups in a full namespace must not fill the log
        if not isinstance(outcome, Refused):
            outcome = await self._execute(command)
        if not isinstance(outcome, Refused):
            return {}
        if len(keys) == 1:
            return {keys[0]: outcome}
        # A command is refused as a whole, but there may be room for some of its keys.
        middle = len(keys) // 2
        first = await self._commit(namespace, keys[:middle])
        return first | await self._commit(namespace, keys[middle:])
