"""Keeps a namespace's shards equal to the keys that a function returns, such as a table's rows.

Every process reads the list. Any of them creates a missing shard with a lookup, and a shard's owner
ends it. Neither step needs an operator's token, and repeating them survives a loss of state.
"""

import asyncio
import inspect
import logging
import math
import os
import threading
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from shard_coordinator import errors
from shard_coordinator._support.parsing.keys import Key, as_list, is_valid_key, key_text
from shard_coordinator._support.user_code.callbacks import (
    error_text,
    is_async,
    is_cancelling,
    run_callback,
)
from shard_coordinator.connection import Access
from shard_coordinator.lookups import KEYS_MAX
from shard_coordinator.router import Router
from shard_coordinator.shard import Shard

_Rows: TypeAlias = Iterable[Any] | AsyncIterable[Any]  # keys, or rows with one column
KeySource: TypeAlias = Iterable[Key] | Callable[[], _Rows | Awaitable[_Rows]]

_log: Final = logging.getLogger("client.keys")

READ_EVERY_S: Final = 3.0
READ_TIMEOUT_S: Final = 30.0
# A key must be missing from this many reads in a row, all begun while its shard was running here.
# Another process may have created the shard from a newer list, or from another replica.
MISSES_MIN: Final = 2
_MASS_REMOVAL_MIN: Final = 3  # fewer shards are a mass removal only if the list is empty
_THREADS_MAX: Final = 8  # for a plain function that keeps hanging
_TOUCH_EVERY_S: Final = 0.25  # shorter than any useful `idle_shard_ttl_s`
_LOOKUP_TIMEOUT_S: Final = 2.0
_FINISH_AGAIN_S: Final = 60.0  # a pinned shard stays, and may be unpinned later
_LOG_AGAIN_S: Final = 60.0
_KEYS_NAMED_MAX: Final = 5
# The coordinator or the heartbeats report these already, and the lookup is repeated anyway.
_PASSING_ERRORS: Final = (
    errors.Unassigned,
    errors.ShardParked,
    errors.Unavailable,
    errors.TimedOut,
)


@dataclass(slots=True)
class _Unlisted:
    """A local shard whose key is missing from the list."""

    misses: int = 0
    finished_at: float = -math.inf


class KeyList:
    """Follows a list of keys.

    Args:
        source: The keys, or a function that returns them. A plain function runs in a thread.
        router: A router for the namespace, which the caller enters. Its token creates the shards.
        local_shards: Returns the shards that run in this process.
        is_complete: Whether the list names all of the namespace's shards. If not, only the shards
            that it has named before are ended.

    """

    def __init__(
        self,
        source: KeySource,
        router: Router,
        local_shards: Callable[[], Iterable[Shard]],
        *,
        is_complete: bool,
    ) -> None:
        self._function: Final = _as_function(source)
        self._router: Final = router
        self._local_shards: Final = local_shards
        self._is_complete: Final = is_complete
        self._listed: AbstractSet[str] = frozenset()
        self._accepted: AbstractSet[str] = frozenset()  # the last list that was no mass removal
        self._removed: AbstractSet[str] = frozenset()  # the unlisted keys whose shards still run
        self._unlisted: dict[Shard, _Unlisted] = {}
        self._has_read: Final = asyncio.Event()
        self._threads: Final = threading.Semaphore(_THREADS_MAX)
        self._problems: Final[dict[str, tuple[str, float]]] = {}  # by kind: text, time logged

    def __contains__(self, key: object) -> bool:
        """Whether the last list that was read has the key."""
        return key in self._listed

    @property
    def problem(self) -> str:
        """Why the shards do not follow the list at the moment, or nothing."""
        return "; ".join(text for text, _ in self._problems.values())

    async def run(self) -> None:
        """Follow the list until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._create_missing())
            tasks.create_task(self._prevent_timeouts())
            while True:
                await self._update()
                await asyncio.sleep(READ_EVERY_S)

    async def _update(self) -> None:
        shards = list(self._local_shards())  # before the read
        try:
            async with asyncio.timeout(READ_TIMEOUT_S) as timeout:
                texts = _key_texts(await self._read())
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelling():
                raise
            cause = f"no result in {READ_TIMEOUT_S:g} s" if timeout.expired() else error_text(error)
            self._report("keys_not_read", f"the keys could not be read: {cause}", error)
            return
        self._resolve("keys_not_read")
        self._listed = frozenset(filter(is_valid_key, texts))
        if invalid := texts - self._listed:
            rule = "a key has 1 to 256 bytes and no control characters"
            self._report("keys_invalid", f"{_name(invalid)} skipped: {rule}")
        else:
            self._resolve("keys_invalid")
        self._has_read.set()
        if isinstance(
            refusal := self._router.last_error, errors.Forbidden | errors.Unauthenticated
        ):
            self._report("token_refused", f"no routing table: {_creation_error(refusal)}")
        else:
            self._resolve("token_refused")
        if self._router.is_ready and not self._router.is_stale:
            self._end_removed(shards)

    async def _read(self) -> list[object]:
        function = self._function
        if is_async(function) or inspect.isasyncgenfunction(function):
            rows = function()
        else:
            rows = await run_callback(self._read_in_thread)
        if inspect.isawaitable(rows):
            rows = await rows
        if isinstance(rows, AsyncIterable):
            return [row async for row in rows]
        return as_list(rows, "the function's result")

    def _read_in_thread(self) -> object:
        if not self._threads.acquire(blocking=False):
            raise TimeoutError(f"{_THREADS_MAX} earlier calls have not returned")
        try:
            rows = self._function()
            # A cursor or a lazy query works only in this thread.
            is_lazy = isinstance(rows, Iterable) and not inspect.isawaitable(rows)
            return as_list(rows, "the function's result") if is_lazy else rows
        finally:
            self._threads.release()

    def _end_removed(self, shards: Iterable[Shard]) -> None:
        running = self._router.owners().keys()
        followed = running if self._is_complete else running & (self._accepted | self._removed)
        self._removed = followed - self._listed
        kept = running & self._listed & (self._accepted or self._listed)
        if is_mass_removal(len(self._removed), len(kept), is_list_empty=not self._listed):
            self._unlisted = {}
            self._report(
                "mass_removal_held",
                f"{_name(self._removed)} missing from the list but still running, because that is"
                " most of the shards; correct the list, or use `shardctl shard delete`",
            )
            return
        self._resolve("mass_removal_held")
        self._accepted = self._listed
        before, self._unlisted = self._unlisted, {}
        for shard in shards:
            if shard.key in self._removed:
                self._unlisted[shard] = before.get(shard) or _Unlisted()
                self._count_miss(shard, self._unlisted[shard])

    def _count_miss(self, shard: Shard, unlisted: _Unlisted) -> None:
        unlisted.misses += 1
        now = asyncio.get_running_loop().time()
        if unlisted.misses >= MISSES_MIN and now >= unlisted.finished_at + _FINISH_AGAIN_S:
            _log.info("key_removed namespace=%s shard=%r", shard.namespace, shard.key)
            unlisted.finished_at, shard.activity.was_unlisted = now, True
            shard.finish()

    async def _create_missing(self) -> None:
        router = self._router
        await router.ready()
        while True:
            await self._has_read.wait()
            self._has_read.clear()
            unowned = self._listed - router.owners().keys()
            missing = sorted(key for key in unowned if not router.is_parked(key))
            failures: dict[str, Exception] = {}
            for at in range(0, len(missing), KEYS_MAX):
                batch = missing[at : at + KEYS_MAX]
                await asyncio.gather(*(self._create(key, failures) for key in batch))
            if failures:
                cause = _creation_error(next(iter(failures.values())))
                self._report("keys_not_created", f"{_name(failures.keys())} not created: {cause}")
            else:
                self._resolve("keys_not_created")

    async def _create(self, key: str, failures: dict[str, Exception]) -> None:
        if key not in self._listed:  # it was removed during an earlier batch
            return
        try:
            await self._router.lookup(key, timeout_s=_LOOKUP_TIMEOUT_S)
        except errors.ShardCoordinatorError as error:
            if not self._is_complete:
                _log.warning("always_key_not_running shard=%r error=%s", key, error)
            if not isinstance(error, _PASSING_ERRORS):
                failures[key] = error

    async def _prevent_timeouts(self) -> None:
        """Mark the listed shards as used, and those whose removal is held."""
        while True:
            await asyncio.sleep(_TOUCH_EVERY_S)
            for shard in self._local_shards():
                if self._is_complete or shard.key in self._listed or shard.key in self._removed:
                    shard.touch()

    def _report(self, kind: str, text: str, error: BaseException | None = None) -> None:
        now = asyncio.get_running_loop().time()
        _, logged_at = self._problems.get(kind, ("", -math.inf))
        if now >= logged_at + _LOG_AGAIN_S:
            _log.error("keys_not_followed cause=%s error=%s", kind, text, exc_info=error)
            logged_at = now
        self._problems[kind] = text, logged_at

    def _resolve(self, kind: str) -> None:
        self._problems.pop(kind, None)


def is_mass_removal(removed: int, kept: int, *, is_list_empty: bool) -> bool:
    """Whether so many keys are gone that a wrong query or database is the likelier cause."""
    if is_list_empty:
        return removed > 1
    return removed >= _MASS_REMOVAL_MIN and removed > kept


def router_access(
    access: Access, token_file: str | os.PathLike[str] | None, *, reads_environment: bool
) -> Access:
    """Return an executor's access options with the router's token, if there is one."""
    if token_file is None and reads_environment:
        token_file = os.environ.get("SHARDCTL_ROUTER_TOKEN_FILE")
    return {**access, "token": None, "token_file": token_file} if token_file else access


def _as_function(source: KeySource) -> Callable[[], Any]:
    if callable(source):
        return source
    if inspect.isawaitable(source):
        raise TypeError("pass the function that returns the keys, without calling it")
    keys = _key_texts(as_list(source, "keys"))
    if invalid := {key for key in keys if not is_valid_key(key)}:
        raise ValueError(f"{_name(invalid)} not 1 to 256 bytes long, or with control characters")

    async def constant() -> AbstractSet[str]:
        return keys

    return constant


def _key_texts(rows: Iterable[Any]) -> set[str]:
    """Return the keys as text, with NULL as the empty key. Raises TypeError for other values."""
    texts = set()
    for row in rows:
        key = row
        if not isinstance(row, str | bytes) and hasattr(row, "__len__") and len(row) == 1:
            (key,) = row.values() if isinstance(row, Mapping) else row
        texts.add("" if key is None else key_text(key))
    return texts


def _creation_error(error: Exception) -> str:
    if isinstance(error, errors.Forbidden):
        return f"{error}; set `router_token_file` or SHARDCTL_ROUTER_TOKEN_FILE to a router's token"
    if isinstance(error, errors.NotFound):
        return f"{error}; a list of keys needs an open namespace"
    return str(error)


def _name(keys: AbstractSet[str]) -> str:
    """Begin a sentence about these keys."""
    named = [key[:40] for key in sorted(keys)[:_KEYS_NAMED_MAX]]
    return f"the key {named[0]!r} is" if len(keys) == 1 else f"{len(keys)} keys such as {named} are"
