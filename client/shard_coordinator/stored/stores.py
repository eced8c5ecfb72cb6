"""`Stored` and `SqlStore`, which hold the settings and create a cache for each event loop."""

import asyncio
import contextlib
import functools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final, TypedDict, Unpack, overload

from shard_coordinator._support.contexts import opened_stores
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator.codec import codecs
from shard_coordinator.codec.value_options import codec_and_default
from shard_coordinator.errors import Misdirected
from shard_coordinator.ownership.activity import STATE_USE
from shard_coordinator.ownership.blocks import hold_block_if_in_stream
from shard_coordinator.ownership.messages import once_store_of
from shard_coordinator.ownership.participants import OpenedStore
from shard_coordinator.ownership.shard import Shard, participants_of
from shard_coordinator.ownership.work import note_step, refusal
from shard_coordinator.stored import calls, other_keys
from shard_coordinator.stored.backends import Backend, Limits
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.call_answers import CallAnswer
from shard_coordinator.stored.database.marks import Marks
from shard_coordinator.stored.database.note_tables import note_schemas
from shard_coordinator.stored.database.shared_tables import TableUser
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.database.table import schema
from shard_coordinator.stored.database.urls import find_database
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.entries import Entry, Phase
from shard_coordinator.stored.failures import explain_to_request
from shard_coordinator.stored.functions import Change, Functions
from shard_coordinator.stored.held_values import holding
from shard_coordinator.stored.key_shard import KeyShard
from shard_coordinator.stored.once.bodies import Bodies, Protect
from shard_coordinator.stored.once.once_store import SqlOnceStore
from shard_coordinator.stored.once.store_notes import StoreNotes
from shard_coordinator.stored.reports import StoreReports, store_reports
from shard_coordinator.stored.request_keys import request_keys, saving_held_values
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.stored.values import (
    ForeignValue,
    StoredValue,
    keeping_for_blocks,
    saving_at_end,
)
from shard_coordinator.wire.hashing import shard_for


class LimitOptions(TypedDict, total=False):
    """See `Stored` for their meanings."""

    save_within_s: float
    idle_s: float
    max_keys: int
    max_bytes: int
    timeout_s: float
    respond_before_save: bool
    show_unsaved: bool


@dataclass(frozen=True, slots=True)
class _Opening:
    """Unlike a generator, it does not try to save when it is collected without an event loop."""

    enter: Callable[[], None]
    leave: Callable[[], Awaitable[None]]

    async def __aenter__(self) -> None:
        self.enter()

    async def __aexit__(self, *_: object) -> None:
        await self.leave()


class Stored[T]:
    """Keeps a value per key in memory, and decides when to load and save it.

        carts = Stored(load_cart, save_cart)
        app.add_middleware(ShardMiddleware, namespace="carts", key="/carts/{id}", state=carts)

    An `Executor` takes it as `state` too, or calls `open` and `use`. Coroutine functions run on the
    event loop, and plain ones in threads. `pickle` detects changes and copies values.

    Unless it is the middleware's `state`, a store with your own functions reports a change that is
    unsaved for `timeout_s` as a failed stop. That marks a drain `lost`, even if a retry succeeds.

    Two saves of one key never run at once. The first awaited save after a load is always made,
    because `load` may have returned a default. Unused keys are searched for changes too, at about
    650 KB a second in all. Each key costs about 3.5 KB beside its value.

    Args:
        load: `load(shard, key)` returns the value.
        save: `save(shard, key, value)` stores a copy of it. It is retried if it raises.
        save_many: Replaces `save`. Takes a list of up to 500 `Change`. If it raises, it is called
            again with smaller lists.
        delete: `delete(shard, key)` removes the key, for `StoredValue.delete`. It may be repeated,
            and is retried unless it raises `Refused`.
        encode: `encode(value)` returns bytes, or anything else that `pickle` can copy.
        decode: `decode(data)` makes a value from the result of `encode`.
        fenced: Whether `load` and `save` use a fence. If so, saves go on after the lease has ended.
        concurrency: How many loads, and how many saves, run at a time. Defaults to 32.
        respond_before_save: Lets the middleware report a success whose change is not saved yet,
            and can still be lost. No response then waits.
        show_unsaved: Lets a response to GET, HEAD or OPTIONS show a change for whose save another
            request still waits. A key can then be read during an outage, but that change can be
            lost. Otherwise, if your own `save` neither returns nor fails, such a read gets 503
            after 30 times `timeout_s`, or after `timeout_s` if it is streamed.
        save_within_s: How soon a change is saved if nothing waits for it. Defaults to 1. It can
            take ten times as long for the `state` of an executor's idle shard, if code that has
            kept a finished handler's value changes it outside `shard.in_use()`.
        idle_s: How long an unused key stays in memory. Defaults to 300.
        max_keys: Above this many keys, the least recently used are dropped. Defaults to 10,000.
        max_bytes: The same for the keys' serialised size. Defaults to 16 MiB.
        timeout_s: The longest wait for a load or a save. A key whose change has been unsaved for so
            long refuses new uses. Defaults to 10.

    """

    _table_user: TableUser | None = None
    _file: str | None = None

    def __init__(
        self,
        load: Callable[[Shard, str], Awaitable[T] | T],
        save: Callable[[Shard, str, T], object] | None = None,
        *,
        save_many: Callable[[list[Change]], object] | None = None,
        delete: Callable[[Shard, str], object] | None = None,
        encode: Callable[[T], Any] | None = None,
        decode: Callable[[Any], T] | None = None,
        fenced: bool = False,
        concurrency: int = 32,
        **limits: Unpack[LimitOptions],
    ) -> None:
        write = save or save_many
        if not callable(load) or not callable(write) or (save and save_many):
            raise TypeError("Stored takes a `load` function, and either `save` or `save_many`")
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, got {concurrency}")
        if (encode is None) != (decode is None):
            raise TypeError("Stored takes both `encode` and `decode`, or neither")
        _require_functions(delete=delete, encode=encode, decode=decode)
        create_backend = functools.partial(
            Functions,
            load,
            write,
            delete,
            codecs.Converted(codecs.Pickles(), encode, decode) if decode else codecs.Pickles(),
            saves_many=save is None,
            is_fenced=fenced,
            concurrency=concurrency,
        )
        self._configure(create_backend, limits)

    def _configure(self, create_backend: Callable[[], Backend], limits: LimitOptions) -> None:
        if unknown := limits.keys() - LimitOptions.__annotations__.keys():
            raise TypeError(f"{type(self).__name__} has no option {', '.join(sorted(unknown))}")
        self._limits = Limits(**limits)
        self._create_backend = create_backend
        self._caches: dict[asyncio.AbstractEventLoop, Cache] = {}  # while they are needed
        self._held: dict[Shard, StoredValue[T]] = {}

    def open(
        self, shard: Shard, *, ends_when_idle: bool = False, shard_count: int | None = None
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Let the shard's keys be used during the block, and save them at its end.

            @executor.shard
            async def run(shard):
                async with carts.open(shard):
                    yield

        It loads nothing. With `ends_when_idle`, the shard finishes once it has no key in memory.
        With `shard_count`, a key belongs to the shard that `shard_for` gives for it; see `use`.
        """
        shard_of = None
        if shard_count is not None:
            shard_for("", shard_count)  # rejects a wrong count
            shard_of = functools.partial(shard_for, shard_count=shard_count)
        shard = _real(shard)
        reports = store_reports(shard)
        if (participants := participants_of(shard)) is not None:
            participants.new_store_request = functools.partial(CallAnswer, None)
            participants.saving_after_job = saving_held_values
            participants.has_store_that_ends_shards |= ends_when_idle
        if (stores := opened_stores.get()) is not None:
            lacks_shard = functools.partial(self._lacks_shard, shard)
            stores.append(OpenedStore(self._file, self._file_marks, lacks_shard))
        return self._opening(shard, shard_of, shard_count, reports, ends_when_idle=ends_when_idle)

    def _opening(
        self,
        shard: Shard,
        shard_of: Callable[[str], str] | None,
        shard_count: int | None,
        reports: StoreReports | None,
        *,
        ends_when_idle: bool,
    ) -> _Opening:
        def enter() -> None:
            cache = self._cache()
            cache.open_shard(
                shard, ends_when_idle=ends_when_idle, shard_of=shard_of, shard_count=shard_count
            )
            if self._table_user is not None:
                self._table_user.open(shard, cache.shards[shard].entries)
            if reports is not None:
                reports.add(cache, shard.key, has_probe=cache.health.has_probe)

        async def leave() -> None:
            cache = self._cache()
            try:
                await cache.close_shard(shard)
            finally:
                if self._table_user is not None:
                    self._table_user.close(shard)
                if reports is not None:
                    reports.remove(cache, shard.key)

        return _Opening(enter, leave)

    def _cache(self) -> Cache:
        if (loop := asyncio.get_running_loop()) not in self._caches:
            forget = functools.partial(self._caches.pop, loop)
            self._caches[loop] = Cache(self._create_backend(), self._limits, on_close=forget)
        return self._caches[loop]

    def _open_cache(self, shard: Shard) -> Cache:
        if (cache := self._caches.get(asyncio.get_running_loop())) is None:
            raise refusal(f"shard {shard.key!r} has stopped, or was not opened")
        return cache

    @contextlib.asynccontextmanager
    async def use(
        self, shard: Shard, key: Key | None = None, *, allow_unreadable: bool = False
    ) -> AsyncIterator[StoredValue[T]]:
        """Load a key of an open shard if necessary, and keep it in memory during the block.

        The key defaults to the shard's own name. With `shard_count` that is a number, so do not
        combine the default with numeric keys.

        A move waits for the block, as for `shard.in_use()`. But so that a poller can keep it open,
        a task's block counts as work only until it is 20 s old, and for at most 5 s of an exit. In
        a generator's background task, or when the lease ends, it counts until it is 2 s old. A move
        can then cancel it, so wrap longer work in `shard.in_use()`.

        Raises what `load` raises, `Misdirected` if the shard is stopping, `FencedOut` if it has a
        newer owner, and `Unavailable` while saves fail. A row that cannot be decoded raises
        `ValueError`. With `allow_unreadable`, the block begins nevertheless, so that it can
        `delete` the key.

        A key of another shard is read from the store for each block, and a change is saved before
        the block ends. If that shard may be using the key, a change raises `Misdirected`.
        """
        request_key = shard.request_key if isinstance(shard, KeyShard) else None
        shard = _real(shard)
        name = shard.key if key is None else key_text(key)
        with shard.in_use(STATE_USE):
            hold_block_if_in_stream(shard.activity)
            cache = self._open_cache(shard)
            run = cache.admitting(shard)
            if key is None or other_keys.is_own(cache, run, name, request_key):
                if (keys := request_keys.get()) is not None:
                    await keys.hold_read(cache, shard, name)
                use: KeyUse[Entry] = KeyUse()
                value = self.borrow(shard, name, allow_unreadable=allow_unreadable, use=use)
                async with value:
                    self._hold_response_for(value)
                    with keeping_for_blocks(cache, value), holding(shard, value, cache, use):
                        yield value
                return
            try:
                await cache.refresh(run, name)
                may_change = await other_keys.may_change(cache, run, name, request_key)
            except Exception as error:
                explain_to_request(error)
                raise
            if may_change:
                use = KeyUse(is_own=False, may_confirm=False, saves_at_end=True)
                async with (
                    self.borrow(shard, name, allow_unreadable=allow_unreadable, use=use) as value,
                    saving_at_end(cache, value, self._will_response_wait),
                ):
                    self._hold_response_for(value)
                    with keeping_for_blocks(cache, value), holding(shard, value, cache, use):
                        yield value
                if (keys := request_keys.get()) is not None and not use.is_left_to_response:
                    keys.discard(value)  # the conflict of a later block does not concern it
            else:
                async with ForeignValue[T](cache, shard, name) as value:
                    yield value

    def _hold_response_for(self, value: StoredValue[T]) -> None:
        if not self._limits.respond_before_save and (keys := request_keys.get()) is not None:
            keys.add(value)

    def _will_response_wait(self) -> bool:
        keys = request_keys.get()
        return keys is not None and not self._limits.respond_before_save and keys.will_save

    def borrow(
        self,
        shard: Shard,
        key: str,
        *,
        allow_unreadable: bool = False,
        use: KeyUse[Entry] | None = None,
    ) -> StoredValue[T]:
        """`use` for a caller that counts the shard's work itself, as the middleware does."""
        if self._table_user is not None and self._table_user.has_shared:
            self._table_user.claim(shard, key)
        cache = self._open_cache(shard)
        if allow_unreadable:  # only then, because the keyword would slow down each request
            return StoredValue(cache, shard, key, use, allow_unreadable=True)
        return StoredValue(cache, shard, key, use)

    def held(self, shard: Shard) -> StoredValue[T]:
        """Return the `StoredValue` of a shard whose executor has this store as its `state`.

        It is for threads, which cannot call `use`. Change it inside `shard.in_use()`. Raises
        `Misdirected` if the state is not loaded, as after a move.
        """
        if (stored := self._held.get(shard)) is None:
            raise refusal(f"this store is not the loaded `state` of {shard!r}")
        note_step()
        return stored

    @contextlib.asynccontextmanager
    async def _hold(self, shard: Shard) -> AsyncIterator[StoredValue[T]]:
        """Open the shard, and keep its own key loaded, as an executor's `state`."""
        use: KeyUse[Entry] = KeyUse(is_holder=True)
        async with self.open(shard):
            try:
                async with self.borrow(shard, shard.key, use=use) as self._held[shard]:
                    yield self._held[shard]
            except Misdirected:
                if not (use.is_interrupted and use.entry.is_deleted):  # a deletion loses nothing
                    raise
            finally:
                self._held.pop(shard, None)

    @contextlib.contextmanager
    def _file_marks(self) -> Iterator[Marks | None]:
        """Yield the marks of the store's SQLite file, if it has one."""
        with contextlib.closing(self._create_backend()) as backend:
            marks = backend.marks if isinstance(backend, SqlBackend) else None
            yield marks if marks is not None and marks.is_file else None

    async def _lacks_shard(self, shard: Shard) -> bool:
        """Return whether the SQL database had no fence for this open shard when it started."""
        cache = self._open_cache(shard)
        if not isinstance(backend := cache.backend, SqlBackend):
            return False
        return not await backend.has_fence(shard) or cache.shards[shard].had_no_fence

    def _use_for_job(self, shard: Shard) -> contextlib.AbstractAsyncContextManager[StoredValue[T]]:
        return use_for_job(self, shard)

    def _use_for_call(self, shard: Shard, *, is_write: bool) -> CallAnswer:
        waits = self._limits.holds_writes if is_write else self._limits.holds_reads
        use: KeyUse[Entry] = KeyUse(
            is_changing=is_write, is_read=not (is_write or waits), may_confirm=not waits
        )
        own = self.borrow(shard, shard.key, use=use)
        answer = CallAnswer(own if waits else None, shard, is_write)
        answer.stored = own
        return answer

    def _may_hold_read(self, shard: Shard) -> bool:
        held = self._held.get(shard)
        return held is None or held._use.entry.pending is not None  # noqa: SLF001 - this package's

    def _write_before_read(self, shard: Shard) -> Waiter | None:
        return write_before_read(self, shard, shard.key) if self._limits.holds_reads else None

    def memory(self) -> tuple[int, float]:
        """Return this event loop's number of keys, and the age of its oldest unsaved change."""
        if (cache := self._caches.get(asyncio.get_running_loop())) is None:
            return 0, 0.0
        report = cache.report()
        return report.keys, report.unsaved_s


def open_shard(
    stored: Stored[Any],
    shard: Shard,
    *,
    ends_when_idle: bool,
    shard_of: Callable[[str], str] | None,
    shard_count: int | None,
) -> contextlib.AbstractAsyncContextManager[None]:
    """`Stored.open` for the middleware, which knows each key's shard and reports health itself."""
    return stored._opening(shard, shard_of, shard_count, None, ends_when_idle=ends_when_idle)  # noqa: SLF001 - a method would be a public name


@contextlib.asynccontextmanager
async def use_for_job[T](stored: Stored[T], shard: Shard) -> AsyncIterator[StoredValue[T]]:
    """Load the shard's own key. The block ends once its changes are saved or discarded."""
    cache = stored._open_cache(shard)  # noqa: SLF001 - as above
    use: KeyUse[Entry] = KeyUse(may_confirm=False, saves_at_end=True)
    async with stored.borrow(shard, shard.key, use=use) as value:
        yield value
        await calls.save_without_timeout(cache, use)


def own_value[T](stored: Stored[T], shard: Shard) -> tuple[T] | None:
    """Return the value of the shard's own key without using it, or None if it is not in memory."""
    run = stored._open_cache(shard).shards[shard]  # noqa: SLF001 - as above
    entry = run.entries.get(shard.key) or run.dropped.get(shard.key)
    if entry is None or entry.phase not in (Phase.LIVE, Phase.DROPPED):
        return None
    entry.require_readable()
    return (entry.value,)


def write_before_read(stored: Stored[Any], shard: Shard, key: str) -> Waiter | None:
    """See `Cache.write_before_read`."""
    cache = stored._caches.get(asyncio.get_running_loop())  # noqa: SLF001 - as above
    return None if cache is None else cache.write_before_read(shard, key)


def limits_of(stored: Stored[Any]) -> Limits:
    """Return the store's options."""
    return stored._limits  # noqa: SLF001 - as above


@contextlib.asynccontextmanager
async def watched_cache(stored: Stored[Any]) -> AsyncIterator[Cache]:
    """Keep this event loop's cache, and probe its store, even while no shard is open.

    The caller must put the age of its unsaved changes into heartbeats.
    """
    cache = stored._cache()  # noqa: SLF001 - as above
    cache.watch()
    cache.mark_reported()
    try:
        yield cache
    finally:
        cache.unwatch()


def _real(shard: Shard) -> Shard:
    return shard.shard if isinstance(shard, KeyShard) else shard


def _require_functions(**functions: object) -> None:
    for name, function in functions.items():
        if function is not None and not callable(function):
            raise TypeError(f"`{name}` must be a function, got {type(function).__name__}")


class SqlStore[Value = Any](Stored[Value]):
    """A `Stored` that keeps its values as JSON, in a fenced table that it creates.

    A database call may take half of `timeout_s`, at least 5 s, plus a second per megabyte written.
    Rows stay valid if `shard_count` changes.

    Each save checks that the value would load as an equal one. That uses its `==`, and so misses a
    field with `compare=False`. A plain value of 8 KiB or more is searched for tuples, UUIDs and
    enums only at its first write after a load, and at every 64th. A NaN, an infinity, an integer
    above 64 bits or a lone surrogate slows the whole value down.

    A `type` alias or a `NewType` behaves like the type that it stands for. Outside a Pydantic
    class, an alias can contain itself only through a record. An `OrderedDict` loads as a dict
    unless it is declared. A type that forbids unknown fields cannot load a row that has one.

    Inside another value, a Pydantic dataclass is validated only if it has a field that it excludes
    or has a serializer for. Rows of such a type begin with a space. Keep it when you edit a row,
    because 0.19.0 used no serializers, and a row without it is read as that release wrote it. The
    exception is a record with a ciphertext, or with another output that its validator tells from
    the clear value. A validator that decrypts must reject a clear text, or return it unchanged.

    `encode` may give other bytes each time, provided that `pickle` can read all that it saves.
    Otherwise the log says `value_always_changed`, the keys are written every second, and stops
    fail. Register such a type: `copyreg.pickle(Doc, lambda doc: (decode, (doc.get_update(),)))`.

    Args:
        url: `sqlite:///FILE` for one machine. For several, `postgresql://USER:PASSWORD@HOST/NAME`,
            which needs psycopg, or the same with `mariadb://`, which needs PyMySQL.
        default: The value of a key that has no row, or a function without arguments that returns
            it. It is saved once it has changed, or a save is awaited. Defaults to `{}`, or with
            `type` to `type()`.
        type: The type of the values: a dataclass, a msgspec `Struct`, a Pydantic model, or an
            annotation such as `dict[int, date]`. Without it, values are loaded as plain JSON.
        keep_unknown: With `type`: whether a write keeps the row's fields that the type lacks.
        encode: In place of `type`: `encode(value)` returns bytes or a JSON value to store.
        decode: `decode(data)` makes a value from what is stored.
        protect: How the messages and answers of methods with `once` are stored. By default they
            pass through `encode` and `decode` as a dict. If those take only your own type, give two
            functions from bytes to bytes, as in `(encrypt, decrypt)`, or False for neither.
        table: The table's name. Each store of a namespace needs its own.
        **limits: `respond_before_save`, `show_unsaved`, `save_within_s`, `idle_s`, `max_keys`,
            `max_bytes` and `timeout_s`; see `Stored`.

    """

    @overload
    def __init__(
        self,
        url: str | os.PathLike[str],
        *,
        default: object = ...,
        type: type[Value],
        keep_unknown: bool = ...,
        encode: Callable[[Any], Any] | None = ...,
        decode: Callable[[Any], Any] | None = ...,
        protect: Protect = ...,
        table: str = ...,
        **limits: Unpack[LimitOptions],
    ) -> None: ...

    @overload
    def __init__(
        self,
        url: str | os.PathLike[str],
        *,
        default: object = ...,
        type: object = ...,
        keep_unknown: bool = ...,
        encode: Callable[[Any], Any] | None = ...,
        decode: Callable[[Any], Any] | None = ...,
        protect: Protect = ...,
        table: str = ...,
        **limits: Unpack[LimitOptions],
    ) -> None: ...

    def __init__(
        self,
        url: str | os.PathLike[str],
        *,
        default: object = dict,
        type: Any = None,  # noqa: A002 - the name that msgspec uses
        keep_unknown: bool = True,
        encode: Callable[[Any], Any] | None = None,
        decode: Callable[[Any], Any] | None = None,
        protect: Protect = True,
        table: str = "shard_state",
        **limits: Unpack[LimitOptions],
    ) -> None:
        database = find_database(url)
        self.schema: Final = schema(database, table).strip()
        """The statement that creates the table."""
        self.once_schemas: Final = list(note_schemas(database.kind).values())
        """The statements that create the two tables for `once` and `send`."""
        self._table_user = TableUser(database.identity, table)
        self._file = database.file
        _require_functions(encode=encode, decode=decode)
        codec, new_value = codec_and_default(
            default, type, encode, decode, keep_unknown=keep_unknown
        )
        self._notes: Final = StoreNotes(database, table, Bodies(encode, decode, protect))
        self._configure(
            lambda: SqlBackend(database, table, codec, new_value, self._limits, notes=self._notes),
            limits,
        )


@once_store_of.register(SqlStore)
def _as_once_store(store: SqlStore[Any]) -> SqlOnceStore:
    return SqlOnceStore(store._notes, store._open_cache, store.borrow)  # noqa: SLF001 - a method would be a public name
