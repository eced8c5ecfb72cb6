"""Tells a web worker's executor about the worker's keys, files and store."""

from collections.abc import Callable
from typing import Final, override

from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.ownership.participants import Participant


class WorkerParticipant(Participant):
    """The part of a worker in each of its executors."""

    def __init__(
        self,
        shards: LocalShards,
        *,
        is_kept: Callable[[str], bool],
        warning: Callable[[], str],
        new_timeout_s: float,
    ) -> None:
        self.new_timeout_s = new_timeout_s
        self.stores_all_state = shards.stored is not None
        self._shards: Final = shards
        self._is_kept: Final = is_kept
        self._warning: Final = warning

    @override
    def is_kept(self, key: str, /) -> bool:
        return self._is_kept(key)

    @override
    def move_wait_s(self) -> float:
        return 0.0 if self._shards.stored is None else self._shards.stored.move_wait_s()

    @override
    def refusal(self) -> str:
        return "" if self._shards.file_check is None else self._shards.file_check.refusal()

    @override
    def warning(self) -> str:
        return self._warning()
