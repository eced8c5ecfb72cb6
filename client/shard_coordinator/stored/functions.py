"""The backend that calls a user's `load`, `save` and `delete` functions."""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from shard_coordinator._support.frameworks.calls import call_store_function
from shard_coordinator._support.user_code.callbacks import exit_as_error, is_async
from shard_coordinator._support.user_code.reused_threads import ReusedThreads
from shard_coordinator._support.user_code.thread_cpu import charged_as_caller
from shard_coordinator.codec.codecs import Codec
from shard_coordinator.errors import FencedOut
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.backends import BATCH_MAX, Abilities, Comparison, UnsavableError
from shard_coordinator.stored.entries import DELETION, Entry, Loaded
from shard_coordinator.stored.function_contexts import await_in_own_context, call_in_own_context

_BATCH_WRITERS: Final = 2


class Change(NamedTuple):
    """A key to save."""

    shard: Shard
    key: str
    value: Any
    """A copy, which no handler can change."""


class Functions:
    """A save gets the copy that is made from a snapshot.

    A save is never cancelled for being slow. It could still take effect, after the next one.
    """

    probe: Final = None
    is_last_writer: Final = None

    def __init__(
        self,
        load: Callable[..., Any],
        save: Callable[..., Any],
        delete: Callable[..., Any] | None,
        codec: Codec,
        *,
        saves_many: bool,
        is_fenced: bool,
        concurrency: int,
    ) -> None:
        self.abilities: Final = Abilities(
            batch_max=BATCH_MAX if saves_many else 1,
            writers=min(concurrency, _BATCH_WRITERS) if saves_many else concurrency,
            writers_max=concurrency,
            is_fenced=is_fenced,
            deletes=delete is not None,
            has_default=False,
            may_share_pool=True,
        )
        self._codec: Final = codec
        self._load: Final = load
        self._save: Final = save
        self._delete: Final[Any] = delete
        self._saves_many: Final = saves_many
        self._load_slots: Final = asyncio.Semaphore(concurrency)
        self._threads: Final = ReusedThreads(waits_if_cancelled=True)  # such a call keeps its slot

    async def load(self, entry: Entry) -> Loaded:
        """Read the key. It is not confirmed, because `load` may have made the value up."""
        async with self._load_slots:
            value = await self._call(self._load, entry.run.shard, entry.key)
        try:
            return Loaded(value, self._codec.encode(value), self._codec, is_confirmed=False)
        except Exception as error:
            hint = TypeError(f"{error}; pass `encode` and `decode` for what `pickle` cannot copy")
            raise UnsavableError(entry.key, hint) from error

    def compare(self, entry: Entry, loaded: Loaded) -> Comparison:
        """Compare the loaded value with the one that was last saved."""
        saved = entry.saved or b""
        if loaded.snapshot == saved or self._codec.is_same_value(loaded.snapshot, saved):
            return Comparison.SAME
        with contextlib.suppress(Exception):  # the value's own `==`
            if self._codec.decode(saved) == loaded.value:  # equal values can have different pickles
                return Comparison.SAME
        return Comparison.EDITED

    async def write(self, snapshots: Sequence[tuple[Entry, bytes]]) -> Mapping[Entry, Exception]:
        """Save copies of the values, and delete the deleted keys."""
        errors: dict[Entry, Exception] = {}
        changes: dict[Entry, Change] = {}
        for entry, snapshot in snapshots:
            shard = entry.run.shard
            try:
                if snapshot == DELETION:
                    await self._call(self._delete, shard, entry.key)
                else:
                    value = entry.run.charges.call(self._codec.decode, snapshot)
                    changes[entry] = Change(shard, entry.key, value)
            except Exception as error:  # noqa: BLE001 - user code
                errors[entry] = error if snapshot == DELETION else UnsavableError(entry.key, error)
        try:
            await self._save_all(changes)
        except FencedOut as error:
            if len({change.shard for change in changes.values()}) > 1:
                raise  # smaller batches will show which shard it means
            errors |= dict.fromkeys(changes, error)
        except BaseException:
            for entry in changes:
                entry.numbers.doubt()
            raise
        return errors

    async def _save_all(self, changes: Mapping[Entry, Change]) -> None:
        if not self._saves_many:
            for entry, change in changes.items():
                await entry.run.charges.measure(self._call(self._save, *change))
        elif changes:
            await self._call(self._save, list(changes.values()))

    def close(self) -> None:
        """End the threads."""
        self._threads.close()

    async def _call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Threads are reused, so a function can keep a connection per thread."""
        call = functools.partial(function, *arguments)
        with exit_as_error():
            if is_async(function):
                result = call()
            else:
                call = functools.partial(call_store_function, call)
                call = functools.partial(call_in_own_context, call)
                result = await self._threads.run(charged_as_caller(call))
            return await await_in_own_context(result) if inspect.isawaitable(result) else result
