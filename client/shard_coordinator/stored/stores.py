"""`Stored` and `SqlStore`, which hold the settings and create a cache for each event loop."""

import asyncio
import contextlib
import functools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypedDict, TypeVar, Unpack

from shard_coordinator._support.keys import Key, key_text
from shard_coordinator.errors import Misdirected
from shard_coordinator.shard import Shard
from shard_coordinator.stored import json_values
from shard_coordinator.stored.cache import Cache, StoredValue
from shard_coordinator.stored.databases import find_database
from shard_coordinator.stored.entries import Backend, Limits
from shard_coordinator.stored.functions import Change, Functions
from shard_coordinator.stored.sql import SqlBackend
from shard_coordinator.stored.table import schema

T = TypeVar("T")


class LimitOptions(TypedDict, total=False):
    """See `Stored` for their meanings."""

    save_within_s: float
    idle_s: float
    max_keys: int
    timeout_s: float


@dataclass(frozen=True, slots=True)
class _Opening:
    """Unlike a generator, it does not try to save when it is collected without an event loop."""

    enter: Callable[[], None]
    leave: Callable[[], Awaitable[None]]

    async def __aenter__(self) -> None:
        self.enter()

    async def __aexit__(self, *_: object) -> None:
        await self.leave()


class Stored(Generic[T]):
    """Keeps a value per key in memory, and decides when to load and save it.

        carts = Stored(load_cart, save_cart)
        app.add_middleware(ShardMiddleware, namespace="carts", key="/carts/{id}", state=carts)

    An executor without the middleware calls `open` and `use`. Coroutine functions run on the event
    loop, and plain ones in threads. Values must support `pickle`, which detects changes and copies.

    Args:
        load: `load(shard, key)` returns the value.
        save: `save(shard, key, value)` stores a copy of it. It is retried if it raises.
        save_many: Replaces `save`. Takes a list of `Change`.
        fenced: Whether `load` and `save` use a fence. If so, saves go on after the lease has ended.
        concurrency: How many loads, and how many saves, run at a time.
        save_within_s: How soon a change is saved. Defaults to 1.
        idle_s: How long an unused key stays in memory. Defaults to 300.
        max_keys: Above this many keys, the least recently used are dropped. Defaults to 10,000.
        timeout_s: The longest wait for a load or a save. A key whose change has been unsaved for so
            long refuses new uses. Defaults to 10.

    """

    def __init__(
        self,
        load: Callable[[Shard, str], Awaitable[T] | T],
        save: Callable[[Shard, str, T], object] | None = None,
        *,
        save_many: Callable[[list[Change]], object] | None = None,
        fenced: bool = False,
        concurrency: int = 32,
        **limits: Unpack[LimitOptions],
    ) -> None:
        write = save or save_many
        if not callable(load) or not callable(write) or (save and save_many):
            raise TypeError("Stored takes a `load` function, and either `save` or `save_many`")
        if concurrency < 1:
            raise ValueError(f"concurrency must be at least 1, got {concurrency}")
        self._configure(
            lambda: Functions(
                load, write, saves_many=save is None, is_fenced=fenced, concurrency=concurrency
            ),
            limits,
        )

    def _configure(self, create_backend: Callable[[], Backend], limits: LimitOptions) -> None:
        if unknown := limits.keys() - LimitOptions.__annotations__.keys():
            raise TypeError(f"{type(self).__name__} has no option {', '.join(sorted(unknown))}")
        self._limits = Limits(**limits)
        self._create_backend = create_backend
        self._caches: dict[asyncio.AbstractEventLoop, Cache] = {}  # while a shard is open

    def open(
        self, shard: Shard, *, ends_when_idle: bool = False
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Let the shard's keys be used during the block, and save them at its end.

            @executor.shard
            async def run(shard):
                async with carts.open(shard):
                    yield

        It loads nothing. With `ends_when_idle`, the shard finishes once it has no key in memory.
        """
        return _Opening(
            functools.partial(self._open, shard, ends_when_idle=ends_when_idle),
            functools.partial(self._close, shard),
        )

    def _open(self, shard: Shard, *, ends_when_idle: bool) -> None:
        if (loop := asyncio.get_running_loop()) not in self._caches:
            self._caches[loop] = Cache(self._create_backend(), self._limits)
        self._caches[loop].open_shard(shard, ends_when_idle=ends_when_idle)

    async def _close(self, shard: Shard) -> None:
        cache = self._caches[asyncio.get_running_loop()]
        try:
            await cache.close_shard(shard)
        finally:
            if not cache.shards:
                self._caches.pop(cache.loop).close()

    @contextlib.asynccontextmanager
    async def use(self, shard: Shard, key: Key | None = None) -> AsyncIterator[StoredValue[T]]:
        """Load a key of an open shard if necessary, and keep it in memory during the block.

        The key defaults to the shard's own. The block counts as `shard.in_use()`. Raises what
        `load` raises, `Misdirected` if the shard is stopping, `FencedOut` if it has a newer owner,
        and `Unavailable` while saves fail.
        """
        with shard.in_use("a use of stored state"):
            async with self.borrow(shard, shard.key if key is None else key_text(key)) as value:
                yield value

    def borrow(self, shard: Shard, key: str) -> StoredValue[T]:
        """`use` for a caller that counts the shard's work itself, as the middleware does."""
        if (cache := self._caches.get(asyncio.get_running_loop())) is None:
            raise Misdirected(f"shard {shard.key!r} has stopped, or was not opened")
        return StoredValue(cache, shard, key)

    def memory(self) -> tuple[int, float]:
        """Return this event loop's number of keys, and the age of its oldest unsaved change."""
        if (cache := self._caches.get(asyncio.get_running_loop())) is None:
            return 0, 0.0
        now = cache.loop.time()
        return len(cache.entries), now - next(iter(cache.saver.unsaved.values()), now)


class SqlStore(Stored[Any]):
    """A `Stored` for JSON values, in a fenced table that it creates.

    Args:
        url: `sqlite:///FILE` for one machine. For several, `postgresql://USER:PASSWORD@HOST/NAME`,
            which needs psycopg, or the same with `mariadb://`, which needs PyMySQL.
        default: The value of a key that has no row, or a function without arguments that returns
            it. It is saved only once it has changed.
        table: The table's name.
        **limits: `save_within_s`, `idle_s`, `max_keys` and `timeout_s`; see `Stored`.

    """

    def __init__(
        self,
        url: str | os.PathLike[str],
        *,
        default: object = dict,
        table: str = "shard_state",
        **limits: Unpack[LimitOptions],
    ) -> None:
        database = find_database(url)
        self.schema: Final = schema(database, table).strip()
        """The statement that creates the table."""
        if not callable(default):
            default = functools.partial(json_values.decode, json_values.encode(default))
        self._configure(functools.partial(SqlBackend, database, table, default), limits)
