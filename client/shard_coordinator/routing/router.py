"""The `Router`, which keeps a local routing table current by long-polling the coordinator."""

import asyncio
import contextlib
import logging
import os
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Final, Self, Unpack

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.forks import new_rng
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.tasks import is_cancelling, shielded
from shard_coordinator._support.waiters import Waiters, wait_for_change
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import NOT_MODIFIED, Access, Connection, decoded_answer
from shard_coordinator.network.retry import (
    CAP_S,
    DEFAULT_LEASE_S,
    PollLimiter,
    full_jitter_s,
    poll_limits_s,
    poll_wait_s,
    spread_s,
)
from shard_coordinator.network.transport import Response, Transport
from shard_coordinator.routing.asks import Asker, AskResults
from shard_coordinator.routing.attempts import (
    CALL_TIMEOUT_S,
    Attempts,
    LookupResults,
    Routes,
    has_new_target,
)
from shard_coordinator.routing.batches import BATCH_SIZE, BatchCall, BatchResult
from shard_coordinator.routing.call_keys import CallKeys
from shard_coordinator.routing.interceptors import CallerInterceptors, Interceptor, checked
from shard_coordinator.routing.lookups import LookupBatcher
from shard_coordinator.routing.methods import Method
from shard_coordinator.routing.missing_keys import MissingKeys
from shard_coordinator.routing.port_reports import PortReports
from shard_coordinator.routing.receipts import Taken
from shard_coordinator.routing.rejections import RecentRefresh, Rejections
from shard_coordinator.routing.stream_reader import read_stream
from shard_coordinator.routing.streams import Stream, opening_of
from shard_coordinator.routing.table import Owner, RoutingTable
from shard_coordinator.routing.table_file import read_table, write_table
from shard_coordinator.wire.protocol import Cursor, OwnerAnswer, RoutedExecutor, RoutingAnswer

_log: Final = logging.getLogger("shard_coordinator.router")

POLL_WAIT_S: Final = 20.0  # longest poll, below the idle timeout of common proxies
# A request without a wait may go to a frozen node, so its timeout starts short. Its response may
# also be large, or queued behind those of other routers, so the timeout grows each time it expires.
_SNAPSHOT_TIMEOUT_S: Final = 5.0
_REFRESH_TIMEOUT_S: Final = 2.0
_TIMEOUT_PER_SHARD_S: Final = 20e-6  # added to the latter, because it may get a snapshot too
_EXTRA_TIMEOUT_MAX_S: Final = 25.0  # enough for a million shards over a slow link
LOOKUP_TIMEOUT_S: Final = 10.0
_SINGLE_LOOKUP_S: Final = 1.0  # for a key of a batch, whose other keys wait meanwhile
_WAITING: Final = frozenset({"shard_unassigned", "quota_exceeded"})
# The shortest time between refreshes. A burst of misdirected requests usually has one cause, so one
# refresh serves them all.
REFRESH_EVERY_S: Final = 0.2
# The shortest time between writes of the table file. The file is only for outages, and the first
# response brings it up to date.
SAVE_EVERY_S: Final = 5.0


class Router:
    """Keeps a namespace's routing table in memory, so that `owner(key)` is a dictionary lookup.

        async with Router(endpoints, namespace="jobs") as router:
            await router.ready(timeout_s=10)
            owner = router.owner("orders")

    During an outage the router serves its last table and `is_stale` is true.

    Args:
        endpoints: The nodes' addresses, as a list or comma-separated. See `Access` for the default.
        namespace: The namespace to route for.
        on_change: Called on the event loop after the table changes.
        table_file: Saves the table, so that a router that starts during an outage can route.
            Its folder must exist. `ready()` returns with that copy as soon as one request fails,
            and `is_stale` is true until a node confirms it.
        fallback_fleet: Executor addresses by name, identical for all routers. Keys missing from the
            table are routed over this fleet by static hashing; see `shard_for`.
        interceptors: Functions that take a `Call`, and return a context manager, inside which that
            call is made. The first is the outermost. They may fill `metadata`, and must not block.
        **access: `token`, `token_file` and `tls`; see `Access`.

    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        namespace: str,
        on_change: Callable[[], object] | None = None,
        table_file: str | os.PathLike[str] | None = None,
        fallback_fleet: Mapping[str, str] | None = None,
        interceptors: Sequence[Interceptor] = (),
        transport: Transport | None = None,
        rng: random.Random | None = None,
        clock: Callable[[], float] = lease_now_s,
        **access: Unpack[Access],
    ) -> None:
        self._namespace: Final = namespace
        self._clock: Final = clock
        self._context = shared_context()
        self._rng: Final = rng or new_rng()
        self._connection: Final = Connection(
            endpoints, transport=transport, rng=self._rng, monotonic=clock, **access
        )
        self._lookups: Final = LookupBatcher(self._connection, namespace, clock)
        self._call_keys: Final = CallKeys(self._connection, namespace, self._rng)
        self._interceptors: Final = checked(interceptors)
        self._port_reports: Final = PortReports(self._connection, namespace, self._rng)
        self._asker: Asker | None = None  # from the first call on
        self._table: Final = RoutingTable(fallback_fleet)
        self._missing: Final = MissingKeys(self._table, self._look_up_many)
        self._file: Final = table_file
        self._needs_saving: Final = asyncio.Event()
        self._on_change: Final = on_change
        self._limiter: Final = PollLimiter()
        self._is_ready: Final = asyncio.Event()
        self._applied: Final = asyncio.Event()
        """Set and cleared each time a response is applied."""
        self._changes: Final = Waiters(self._expect)
        """Woken when the entry of their key changes."""
        self._move_awaited: Final = asyncio.Event()  # lets one poll skip the rate limit
        self._task: asyncio.Task[None] | None = None
        self._rejections: Final = Rejections()
        self._recent_refresh: Final = RecentRefresh(REFRESH_EVERY_S)
        self._catching_up: Final = asyncio.Lock()
        """Held for a request while the table is stale, because each could return all of it."""
        self._requested_at: float | None = None
        """When the newest request was sent that has updated or confirmed the table."""
        self._timeouts = 0
        self._failures = 0
        self._failing_since = 0.0
        self._wait_s, self._slack_s = poll_limits_s(DEFAULT_LEASE_S, POLL_WAIT_S)
        self._confirmed_at: float | None = None
        self._last_error: errors.ShardCoordinatorError | None = None
        self._refresh: asyncio.Task[None] | None = None
        self._saving: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        self._refreshed_at: float | None = None
        self._wants_snapshot = False
        self._wants_other_node = False
        self._routes: Final = Routes(
            router=self,
            table=self._table,
            changes=self._changes,
            refresh=self._wait_for_new_target,
            look_up_many=self._look_up_many,
            create=self._create_missing,
            outage_s=self._outage_s,
            clock=clock,
        )

    async def __aenter__(self) -> Self:
        self._context = shared_context()  # that of the first call would belong to one caller
        if self._file is not None:
            await self._restore(self._file)
            self._saving = asyncio.create_task(self._save(self._file))
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        tasks = [task for task in (self._task, self._refresh, self._saving) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if (asker := self._asker) is not None:
            self._asker = None
            await asker.close()
        await self._call_keys.close()
        await self._missing.close()
        await self._lookups.close()
        if self._writing is not None:
            await self._writing
        if self._file is not None and self._needs_saving.is_set():
            await self._write(self._file)
        await self._connection.close()

    def owner(self, key: Key) -> Owner | None:
        """Return the shard's owner from the local table or a `lookup`, or None if it is unknown."""
        return self._table.owner(key)

    def owners(self) -> dict[str, Owner]:
        """Return a new dictionary of all owned shards."""
        return self._table.owners()

    def executors(self) -> Mapping[str, RoutedExecutor]:
        """Return the known executors by name, including some that have left."""
        return self._table.executors()

    def is_parked(self, key: Key) -> bool:
        """Whether the shard is parked, by an operator or until an automatic retry."""
        return self._table.is_parked(key)

    def park_cause(self, key: Key) -> str | None:
        """Return who has parked the shard, or None if it is not parked.

        The cause is "operator", or "automatic" if the shard keeps failing and will be tried again.
        It is "" if the node is too old to say.
        """
        return self._table.park_cause(key)

    def __len__(self) -> int:
        return len(self._table)

    @property
    def cursor(self) -> Cursor | None:
        """The cluster and revision of the local table."""
        return self._table.cursor

    @property
    def is_ready(self) -> bool:
        """Whether a routing table is available."""
        return self._is_ready.is_set()

    @property
    def is_stale(self) -> bool:
        """Whether the last poll failed, or its response is overdue."""
        return self._failures > 0 or self.age_s > self._wait_s + self._slack_s

    @property
    def last_error(self) -> errors.ShardCoordinatorError | None:
        """Why the last poll failed, or None if it did not."""
        return self._last_error if self._failures else None

    @property
    def age_s(self) -> float:
        """Seconds since a node last confirmed the table. Infinite before the first response."""
        confirmed_at = self._confirmed_at
        return float("inf") if confirmed_at is None else max(0.0, self._clock() - confirmed_at)

    def _outage_s(self) -> float:
        return self._clock() - self._failing_since if self._failures else 0.0

    async def ready(self, timeout_s: float | None = None) -> None:
        """Wait until a routing table is available. Raises `TimedOut`."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._is_ready.wait()
        except TimeoutError:
            cause = self._last_error or "the coordinator did not respond"
            raise errors.TimedOut(f"no routing table within {timeout_s} s: {cause}") from None

    async def ask[Q, R](
        self,
        key: Key,
        method: Method[Q, R],
        request: Q,
        *,
        id: Key | None = None,  # noqa: A002 - the usual name
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> R:
        """Return what the owner's handler of the method returns; see `Executor.serve`.

        In an open namespace, an unknown shard is created. The handler runs at most once. After
        `OutcomeUnknown`, it may have run, or may still run. After `CallFailed`, or an error that
        the method declares, it has begun. After any other error it has not, and never will.
        Neither `timeout_s` nor a cancellation stops a handler that has begun.

        A method with `once=True` takes effect once for each key and `id`. The router repeats it
        until `timeout_s`. After that, or after the caller's own crash, only a call with the same
        `id` is safe. With another request, that raises `CallRefused`.
        """
        asker = self._asker or self._new_asker()
        response: R = await asker.ask(key, method, request, timeout_s, id)
        return response

    async def ask_many[K: Key, Q, R](
        self,
        requests: Mapping[K, Q],
        method: Method[Q, R],
        *,
        id: Key | None = None,  # noqa: A002 - as above
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> AskResults[K, R]:
        """Like `ask` for each key, with its own outcome. An owner gets up to 2,000 at a time."""
        return await (self._asker or self._new_asker()).ask_many(requests, method, timeout_s, id)

    def stream[Q, I](
        self, key: Key, stream: Stream[Q, I], request: Q, *, timeout_s: float = CALL_TIMEOUT_S
    ) -> AsyncGenerator[I]:
        """Yield the items of the owner's generator, which is cancelled when the reader leaves.

        If its shard stops or its owner is lost, it is opened again with the stream's `resume`, or
        else raises `StreamInterrupted`. Other errors are those of `ask`. `timeout_s` limits the
        opening and each resumption, and not the wait for an item.
        """
        asker = self._asker or self._new_asker()
        return read_stream(asker, self._clock, key, opening_of(stream), request, timeout_s)

    def _new_asker(self) -> Asker:
        if self._task is None or self._task.done() or self._task.cancelling():
            raise RuntimeError("a router makes calls only inside its `async with` block")
        interceptors = CallerInterceptors(self._namespace, self._interceptors)
        self._asker = self._context.run(
            Asker, self._routes, self, self._call_keys, self._port_reports, interceptors
        )
        return self._asker

    async def call[T](
        self, key: Key, send: Callable[[Owner], Awaitable[T]], *, timeout_s: float = CALL_TIMEOUT_S
    ) -> T:
        """Return `await send(owner)`. In an open namespace, an unknown shard is created.

        If `send` raises `Misdirected`, it is repeated with the next owner until `timeout_s` passes,
        and then `TimedOut` is raised. Its other errors propagate, as do those of `lookup`, which
        is repeated during the first 5 s of an outage.
        """
        return await Attempts(self._routes, key_text(key), timeout_s).run(None, send)

    async def call_many[K: Key, V](
        self,
        items: Mapping[K, V],
        send: Callable[[str, dict[str, V]], Awaitable[Taken]],
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        batch_size: int = BATCH_SIZE,
    ) -> BatchResult[K]:
        """Deliver each key's items to its owner, and return the outcome of each key.

        Keys are grouped by owner, and all owners get their batches at once, up to four each. In an
        open namespace, unknown shards are created.

        Args:
            items: What to deliver, by key.
            send: `send(address, batch)` returns the keys that the owner took, as from
                `Executor.receive`. The others are sent again, and so is the whole batch if it
                raises `Misdirected`. After any other error, the batch is `unknown`.
            timeout_s: No `send` begins after this time, and one that takes this long is given up.
            batch_size: The most keys in a batch.

        """
        call = BatchCall(self._routes, items, send, timeout_s=timeout_s, batch_size=batch_size)
        return await call.run()

    async def lookup(self, key: Key, *, timeout_s: float = LOOKUP_TIMEOUT_S) -> Owner:
        """Request the owner from the coordinator, creating the shard in an open namespace.

        Retries while the shard is unassigned, or the namespace is full until other shards end.
        Raises `ShardParked`, `NotFound`, or the last error at the deadline.
        """
        key = key_text(key)
        try:
            response = await self._request_owner(key, self._clock() + timeout_s)
        except errors.TimedOut as error:
            # The leader delays its response while it waits for an owner, so the deadline can pass
            # although the coordinator is healthy.
            owner = self._table.owner(key)
            if self.is_stale or (owner is not None and owner.epoch > 0):  # 0: a fallback owner
                raise
            raise errors.TimedOut(
                f"shard {key!r} has no owner in the routing table,"
                f" and the lookup found none within {timeout_s:g} s"
            ) from error
        return self._record_lookup(response)

    def _record_lookup(self, response: OwnerAnswer) -> Owner:
        owner = Owner(
            key=response.key,
            executor=response.executor,
            epoch=response.epoch,
            address=response.address,
            host=response.host,
            zone=self._table.zone_of(response.executor),
            moving_to=None if response.next is None else response.next.executor,
            moving_to_address="" if response.next is None else response.next.address,
        )
        # Nodes can delay the update that has a new shard, and its requests must not wait for that.
        with contextlib.suppress(ValueError):  # a response without a cursor
            if self._table.add_looked_up(owner, Cursor.parse(response.cursor)):
                self._changes.wake(owner.key)
        return owner

    async def _look_up_many(self, keys: list[str], timeout_s: float) -> LookupResults:
        failure: errors.ShardCoordinatorError = errors.Unassigned("the shard has no owner")
        try:
            answers = await self._lookups.look_up_many(keys, timeout_s)
        except errors.ShardCoordinatorError as error:
            if proxies.was_not_forwarded(error):  # a proxy may allow only single lookups
                return await self._look_up_singly(keys, min(timeout_s, _SINGLE_LOOKUP_S))
            answers, failure = {}, error
        results: LookupResults = {}
        for key in keys:
            answer = answers.get(key)
            if isinstance(answer, OwnerAnswer):
                results[key] = self._record_lookup(answer)
            elif answer is None and (cause := self._table.park_cause(key)) is not None:
                detail = f"shard {key!r} is parked"
                results[key] = errors.ShardParked(detail, reason="shard_parked", cause=cause)
            else:
                results[key] = answer or failure
        return results

    def _create_missing(self, keys: list[str]) -> None:
        if not self.is_stale:
            self._missing.create(keys)

    async def _look_up_singly(self, keys: list[str], timeout_s: float) -> LookupResults:
        async def look_up(key: str) -> Owner | errors.ShardCoordinatorError:
            try:
                return await self.lookup(key, timeout_s=timeout_s)
            except errors.ShardCoordinatorError as error:
                return error

        return dict(zip(keys, await asyncio.gather(*map(look_up, keys)), strict=True))

    async def _request_owner(self, key: str, deadline: float) -> OwnerAnswer:
        call = calls.owner(self._namespace, key)
        known = self._table.owner(key)
        if self.is_stale or (known is not None and known.epoch > 0):  # 0: a fallback owner
            return await self._send_lookup(call, deadline)
        call = replace(call, needs_leader=True)  # a follower would only forward it
        alone = partial(self._send_lookup, call, deadline)
        return await self._lookups.look_up(key, alone, deadline)

    async def _send_lookup(self, call: calls.Call[OwnerAnswer], deadline: float) -> OwnerAnswer:
        """Wait for an owner or for room. The retry budget is for failures, and many calls wait."""
        while True:
            try:
                return await self._connection.send(call, timeout_s=deadline - self._clock())
            except (errors.Unassigned, errors.RateLimited) as error:
                if error.reason not in _WAITING or not error.retry_after_s:
                    raise
                wait_s = spread_s(error.retry_after_s, self._rng)
                if self._clock() + wait_s >= deadline:
                    raise
            await asyncio.sleep(wait_s)

    async def misdirected(self, key: Key, epoch: int) -> Owner | None:
        """Return the owner to try after an executor rejected a request routed with `epoch`.

        Returns immediately if the table has a higher epoch, or a `moving_to` executor to try.
        Otherwise waits for such an update or for a refresh to finish. Concurrent callers share one
        refresh, and there is at most one per `REFRESH_EVERY_S`. For that long, a finished refresh
        also answers each other key once.

        If one task or thread keeps reporting the same epoch of a moving shard, its further calls
        wait up to 50 ms for the move to end.
        """
        return await self._misdirected(key, epoch, asyncio.current_task())

    async def _misdirected(self, key: Key, epoch: int, caller: object) -> Owner | None:
        owner = self._table.owner(key)
        if owner is not None and owner.moving_to is not None and owner.epoch <= epoch:
            if delay_s := self._rejections.delay_s(caller, owner.key, epoch, self._clock()):
                await wait_for_change(owner.key, [self._changes], delay_s)
            return self._table.owner(key)
        key, began_at = key_text(key), self._clock()
        if has_new_target(owner, epoch) or self._recent_refresh.answers(key, began_at):
            return owner
        with contextlib.suppress(TimeoutError):  # the refresh's own timeout grows in an outage
            async with asyncio.timeout(REFRESH_EVERY_S + self._refresh_timeout_s):
                await self._wait_for_new_target(key, epoch)
        self._recent_refresh.record(key, began_at, self._clock())
        return self._table.owner(key)

    async def _wait_for_new_target(self, key: str, epoch: int) -> None:
        while not has_new_target(self._table.owner(key), epoch):
            self._wants_other_node = True  # the current node may be the one that is behind
            self._expect(key)
            refresh, applied = self._start_refresh(), asyncio.ensure_future(self._applied.wait())
            try:
                await asyncio.wait({refresh, applied}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                applied.cancel()
            if refresh.done():
                return

    @property
    def _refresh_timeout_s(self) -> float:
        return _REFRESH_TIMEOUT_S + _TIMEOUT_PER_SHARD_S * len(self._table.owned_keys())

    def refresh(self) -> Awaitable[object]:
        """Request the whole table, which omits departed executors. Await the result to wait for it.

        Callers share refreshes as in `misdirected`. After a failure, the table stays as it is.
        """
        self._wants_snapshot = self._wants_other_node = True
        return shielded(self._start_refresh())

    async def _find_departed(
        self, executor: str, matches: Callable[[str], bool], timeout_s: float
    ) -> str | None:
        """Ask a node for a matching address that the executor had before it left."""
        call = calls.departed(self._namespace, executor)
        response = decoded_answer(call, await self._connection.once(call, timeout_s=timeout_s))
        address = next(filter(matches, response.addresses), None)
        if address is None:
            self._connection.move_on()  # a node that has just restarted may not remember it
        return address

    def _expect(self, key: str) -> None:
        """Fetch changes early, because a request waits for this shard."""
        if self._table.has_entry(key):  # a new key gets its owner from the lookup
            self._move_awaited.set()
        owner = self._table.owner(key)
        is_polling = self._task is not None and not self._task.done()
        if is_polling and owner is not None and owner.moving_to is None:
            self._start_refresh()  # the shard may have ended, which nodes can report late

    def _start_refresh(self) -> asyncio.Task[None]:
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._refresh_once(), context=self._context.copy())
        return self._refresh

    async def _run(self) -> None:
        while True:
            await self._limiter.wait(self._clock(), self._move_awaited)
            try:
                if self.is_stale:  # a long poll would delay `ready`, and keep the table stale
                    async with self._catching_up:
                        await self._poll(0.0)
                else:
                    await self._poll(poll_wait_s(self._wait_s, self._rng))
                self._failures = 0
            except errors.ShardCoordinatorError as error:
                await self._back_off(error)
            except (Exception, asyncio.CancelledError) as error:
                if is_cancelling():
                    raise
                # After a bug here or in `on_change`, keep routing but mark the table stale.
                _log.exception("routing_broke namespace=%s", self._namespace)
                await self._back_off(errors.BadAnswer(f"{type(error).__name__}: {error}"))

    async def _back_off(self, error: errors.ShardCoordinatorError) -> None:
        if not self._failures:
            self._failing_since = self._clock()
        self._failures += 1
        if self._table.cursor is not None:
            self._is_ready.set()  # serve the table restored from disk
        level = self._log_level(error)
        self._last_error = error
        _log.log(level, "routing_failed namespace=%s error=%s", self._namespace, error)
        requested_s = spread_s(error.retry_after_s or 0.0, self._rng, cap_s=CAP_S)
        # A growing delay would add up to `CAP_S` to the first start of every service.
        failures = 1 if requested_s and self._is_initial_wait(error) else self._failures
        await asyncio.sleep(max(requested_s, full_jitter_s(failures, self._rng)))

    def _log_level(self, error: errors.ShardCoordinatorError) -> int:
        """Warn once for each outage. The wait for a new namespace's first table is no outage."""
        is_first = self._failures == 1
        if self._is_initial_wait(error):
            return logging.INFO if is_first else logging.DEBUG
        if is_first or self._is_initial_wait(self._last_error):
            return logging.WARNING
        return logging.DEBUG

    def _is_initial_wait(self, error: errors.ShardCoordinatorError | None) -> bool:
        return isinstance(error, errors.Recovering) and self._table.cursor is None

    async def _refresh_once(self) -> None:
        now = self._clock()
        if self._refreshed_at is not None:
            await asyncio.sleep(max(0.0, self._refreshed_at + REFRESH_EVERY_S - now))
        self._refreshed_at = self._clock()
        # After an error, keep the current table.
        with contextlib.suppress(errors.ShardCoordinatorError, TimeoutError):
            async with contextlib.AsyncExitStack() as stack:
                if self.is_stale:
                    async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                        await stack.enter_async_context(self._catching_up)
                if self._wants_other_node:
                    self._wants_other_node = False
                    self._connection.move_on()
                is_whole, self._wants_snapshot = self._wants_snapshot, False
                await self._poll(0.0, is_whole=is_whole)

    async def _send_without_wait(
        self, call: calls.Call[RoutingAnswer], *, is_whole: bool
    ) -> Response:
        timeout_s = _SNAPSHOT_TIMEOUT_S if is_whole else self._refresh_timeout_s
        timeout_s += min(timeout_s * self._timeouts, _EXTRA_TIMEOUT_MAX_S)
        if self._requested_at is not None:
            # After a restart of all nodes, only a table from before it must be replaced.
            call = replace(call, prefer=f"table-age={self._clock() - self._requested_at:.3f}")
        try:
            response = await self._connection.once(call, timeout_s=timeout_s)
        except errors.TimedOut:
            self._timeouts += 1
            raise
        self._timeouts = 0
        return response

    async def _poll(self, wait_s: float, *, is_whole: bool = False) -> None:
        cursor, sent_at = self._table.cursor, self._clock()
        after = None if cursor is None or is_whole or self._table.needs_snapshot else str(cursor)
        call = calls.routing(self._namespace, after=after, wait_s=wait_s)
        if after is not None and wait_s:
            response = await self._connection.once(call, timeout_s=wait_s + self._slack_s)
        else:
            response = await self._send_without_wait(call, is_whole=after is None)
        if lease_s := response.lease_s:
            self._wait_s, self._slack_s = poll_limits_s(lease_s, POLL_WAIT_S)
        is_applied = response.status == NOT_MODIFIED or self._apply(decoded_answer(call, response))
        if not is_applied and self._table.cursor == cursor:
            self._connection.move_on()
            raise errors.Recovering(
                "the coordinator node returned an older table than this router has"
            )
        if is_applied:
            self._requested_at = max(sent_at, self._requested_at or sent_at)
        if not self._is_ready.is_set():
            await self._call_keys.wait_for_first()
        self._is_ready.set()
        if response.is_leaderless:
            raise errors.NoLeader("the coordinator node has lost contact with its leader")
        self._confirmed_at = self._clock()

    def _apply(self, response: RoutingAnswer) -> bool:
        before = self._table.cursor
        awaited = {key: self._table.owner(key) for key in self._changes.keys}
        try:
            is_applied = self._table.apply(response)
        except ValueError as error:
            raise errors.BadAnswer(str(error)) from error
        if not is_applied:
            return False
        if any(row.call_address for row in response.executors.values()):
            self._call_keys.follow()
        self._applied.set()
        self._applied.clear()  # current waiters still wake up
        for key, owner in awaited.items():
            if self._table.owner(key) != owner:
                self._changes.wake(key)
        if self._table.cursor != before:
            self._needs_saving.set()
            if self._on_change is not None:
                self._on_change()
        return True

    async def _restore(self, path: str | os.PathLike[str]) -> None:
        saved = await asyncio.to_thread(read_table, path, self._namespace)
        if saved is None or self._table.cursor is not None:
            return
        try:
            self._table.apply(saved)
        except ValueError as error:
            _log.warning("table_file_unreadable path=%s error=%s", path, error)

    async def _save(self, path: str | os.PathLike[str]) -> None:
        while True:
            await self._needs_saving.wait()
            # A thread cannot be cancelled, so `__aexit__` waits for this write.
            self._writing = asyncio.create_task(self._write(path))
            await shielded(self._writing)
            await asyncio.sleep(SAVE_EVERY_S)

    async def _write(self, path: str | os.PathLike[str]) -> None:
        self._needs_saving.clear()
        table = self._table.snapshot()
        if table is None:
            return
        try:
            await asyncio.to_thread(write_table, path, self._namespace, table)
        except OSError as error:
            # Routing does not need the file. The next change retries the write.
            _log.warning("table_file_not_written path=%s error=%s", path, error)
