"""A log of start and stop callbacks, which also creates the executors that write to it.

Tests use it to assert which executor started or stopped which shard, and in what order.
"""

import threading
from typing import Any, NamedTuple

from shard_coordinator import Executor, Shard


class Call(NamedTuple):
    executor: str
    callback: str  # "start", "stop", or a name that a test passed to `record`
    key: str


class CallbackLog:
    """Records the callbacks of all of a test's executors, in order."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        # The `Shard` that the latest callback received, by executor name and shard key.
        self.handles: dict[tuple[str, str], Shard] = {}
        # The threads on which callbacks ran.
        self.thread_names: set[str] = set()

    def record(self, executor: str, callback: str, shard: Shard) -> None:
        self.calls.append(Call(executor, callback, shard.key))
        self.handles[executor, shard.key] = shard
        self.thread_names.add(threading.current_thread().name)

    def calls_for(self, key: str) -> list[tuple[str, str]]:
        """Return the executor and callback name of each callback for this shard, in order."""
        return [(call.executor, call.callback) for call in self.calls if call.key == key]

    def names_for(self, key: str) -> list[str]:
        """Return the name of each callback for this shard, in order."""
        return [call.callback for call in self.calls if call.key == key]

    def latest_handle(self, key: str) -> Shard:
        """Return the `Shard` that the latest callback for this key received."""
        executor, _ = self.calls_for(key)[-1]
        return self.handles[executor, key]

    def stopped_keys(self) -> list[str]:
        return [call.key for call in self.calls if call.callback == "stop"]

    def new_executor(
        self, endpoints: list[str], namespace: str, name: str, **options: Any
    ) -> Executor:
        """Create an executor that records its callbacks here."""

        async def start(shard: Shard) -> None:
            self.record(name, "start", shard)

        async def stop(shard: Shard) -> None:
            self.record(name, "stop", shard)

        options.setdefault("host", f"host-{name}")
        options.setdefault("address", f"{name}:80")
        return Executor(
            endpoints,
            namespace=namespace,
            name=name,
            on_start=options.pop("on_start", start),
            on_stop=options.pop("on_stop", stop),
            **options,
        )


async def noop(_shard: Shard) -> None:
    """A callback that does nothing."""
