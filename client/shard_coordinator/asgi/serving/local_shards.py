"""Runs the application on this worker's shards."""

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final

from shard_coordinator._support.contexts import current_run
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.admission.turn_queue import TurnQueue, refuse
from shard_coordinator.asgi.admission.turns import Charge, Turns
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Client, Receive, Scope, Send, with_header
from shard_coordinator.asgi.base.record import is_long_poll, record_of
from shard_coordinator.asgi.base.responses import respond
from shard_coordinator.asgi.base.slot_requests import Outcome
from shard_coordinator.asgi.exchange import Exchange, method_of
from shard_coordinator.asgi.polls import PollExchange
from shard_coordinator.asgi.rejection import Reject, RejectedShard, as_rejection
from shard_coordinator.asgi.servers.signals import let_children_be_terminated
from shard_coordinator.asgi.serving.connections import close_connections
from shard_coordinator.asgi.serving.file_check import FileCheck
from shard_coordinator.asgi.serving.response_time import ResponseTime
from shard_coordinator.asgi.serving.save_waits import CLIENT_LEFT, wait_with_client
from shard_coordinator.asgi.serving.stored import StoredKeys
from shard_coordinator.asgi.serving.stored_response import StoreErrors, serve_with_stores
from shard_coordinator.asgi.serving.unknown_keys import UnknownKeys
from shard_coordinator.asgi.sockets.clean_ups import CleanUps
from shard_coordinator.asgi.sockets.exchange import SocketExchange
from shard_coordinator.errors import Misdirected
from shard_coordinator.executor.jobs.job_calls import JobCalls
from shard_coordinator.executor.runs.scope import Scope as RunScope
from shard_coordinator.executor.runs.state import OpenState, StateGenerator, generator_opener
from shard_coordinator.ownership.load import LoadRecorder
from shard_coordinator.ownership.requests import Request, count_refusal, takes_requests
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.transactions.blocks import open_blocks
from shard_coordinator.wire.hashing import is_left_over

_log: Final = logging.getLogger("shard_coordinator.asgi")
_job_log: Final = logging.getLogger("shard_coordinator.asgi.serving.job_calls")

_Measure = Callable[[Any], Awaitable[Any]]
_Running = tuple[object, _Measure, Callable[[], Charge], ResponseTime, CleanUps]

KEYS_BEFORE_WARNING: Final = 2_000
_HANDSHAKE_RETRY_S: Final = 0.25


class LocalShards:
    """The shards that run in this worker, with their state."""

    def __init__(
        self,
        state: StateGenerator | StoredKeys | None,
        concurrency: int,
        recorder: LoadRecorder,
        *,
        has_jobs: bool = False,
        shard_count: int | None = None,
    ) -> None:
        self._shard_count: Final = shard_count
        self.recorder: Final = recorder
        self.stored: Final = state if isinstance(state, StoredKeys) else None
        self.counts: Final = RequestCounts() if self.stored is None else self.stored.counts
        self.owner_header: tuple[bytes, bytes] | None = None
        """Added to every response."""
        self.is_exiting: Callable[[], bool] = lambda: False
        """Whether the worker has begun to exit."""
        self.unknown: Final = UnknownKeys(has_generator=state is not None)
        # A store ends its own shards, and hashed ones are limited in number.
        self._may_be_unknown: Final = self.stored is None and shard_count is None
        self.job_calls: Final = JobCalls(_job_log)
        self._open_state = _as_context_manager(state, concurrency)
        if has_jobs and self.stored is None:  # a store has nothing to close, and must save in time
            self._open_state = self.job_calls.closing_after_jobs(self._open_state)
        self._states: Final[dict[Shard, _Running]] = {}
        self._store_errors: Final = StoreErrors(self.counts)
        self._warns_at = KEYS_BEFORE_WARNING
        # Each `Worker` replaces these three, because they belong to its event loop.
        self.turns = Turns()
        self.turn_queue = TurnQueue(self.turns, self.counts)
        self.slots: Slots | None = None
        self.file_check: FileCheck | None = None

    async def run_shard(self, shard: Shard) -> AsyncGenerator[None]:
        """The executor's shard generator."""
        let_children_be_terminated()
        measure: _Measure = self.recorder.measurer(shard)
        async with contextlib.AsyncExitStack() as stack:
            rejected = partial(RejectedShard, shard, self._open_state)
            # The generator of a shard from another `shard_count` would save old state over new.
            is_unused = self.stored is None and is_left_over(shard.key, self._shard_count)
            try:
                opening = rejected() if is_unused else self._open_state(shard)
                state = await measure(stack.enter_async_context(opening))
            except Exception as error:
                if (rejection := as_rejection(error)) is None:
                    raise
                state = await stack.enter_async_context(rejected(rejection))
            clean_ups = CleanUps(self.counts, self.is_exiting)
            new_charge = stack.enter_context(self.turns.account_for(shard))
            response_time = ResponseTime(self.recorder, shard)
            self._states[shard] = state, measure, new_charge, response_time, clean_ups
            if self._may_be_unknown and isinstance(run := current_run.get(), RunScope):
                self.unknown.add(shard, run)
            try:
                yield
            finally:
                self.unknown.forget(shard)
                del self._states[shard]
                if shard.may_act():  # the generator has failed, and will start again
                    await close_connections(shard.activity)
        await self.job_calls.wait(shard)  # or the next owner would repeat a run beside its thread

    @contextlib.asynccontextmanager
    async def job_inputs(self, shard: Shard) -> AsyncIterator[dict[str, object]]:
        """Give one run of a scheduled job its key's state."""
        if self.file_check is not None and not await self.file_check.decision():
            raise Misdirected(self.file_check.refusal())
        shard.require_owned()
        state = self._states[shard][0]
        if isinstance(state, StoredKeys):
            async with state.for_job(shard) as stored:
                yield {"state": stored.value, "stored": stored}
            return
        if isinstance(state, RejectedShard):
            state = await state.retry()
            if isinstance(state, Reject):
                raise state
        yield {"state": state}

    def state_for_wake(self, shard: Shard) -> object:
        """Return what the shard's generator has yielded, or raise `WakeAnswer`."""
        state = self._states[shard][0]
        return state.state_for_wake() if isinstance(state, RejectedShard) else state

    def running(self) -> list[Shard]:
        """Return the shards that have started and not yet begun to save."""
        return list(self._states)

    def memory(self) -> tuple[int, float]:
        """Return the number of keys in memory, and the age of the oldest unsaved change."""
        return (len(self._states), 0.0) if self.stored is None else self.stored.memory()

    def warn_if_piled_up(self) -> None:
        """Warn whenever the number of keys has doubled. Call this while they have no timeout."""
        if len(self._states) >= self._warns_at:
            self._warns_at = 2 * len(self._states)
            _log.warning(
                "keys_pile_up keys=%d hint=%s",
                len(self._states),
                "every key stays in memory; set `idle_timeout_s`, or use `state=Stored(...)`",
            )

    def stop_waiting_for_endless_requests(self, begun_by: float) -> None:
        """Let the shards stop in spite of the requests up to that time that may never end."""
        for shard, (*_, clean_ups) in self._states.items():
            if begun_by == math.inf:  # the exit must save now
                clean_ups.hurry()
            for use, began_at in shard.activity.work().items():
                if isinstance(use, Exchange) and began_at <= begun_by:
                    use.stop_waiting_if_endless()

    async def admit(self, shard: Shard, scope: Scope, client: Client | None = None) -> bool:
        """Wait until a request for a running shard can be served. If False, route it again."""
        if (check := self.file_check) is not None and not check.allows_keys:
            is_allowed = await check.decision()
            if not (is_allowed and takes_requests(shard)):
                return False
        if self.stored is not None and (written := self.stored.write_before(shard, scope)):
            if await wait_with_client(scope, client, written) is CLIENT_LEFT:
                record_of(scope).is_refused = True
                return True
            if not takes_requests(shard):
                return False
        if self.slots is not None and (request := record_of(scope).slot_request) is not None:
            await self.slots.acquire(shard, scope)
            return request.outcome is not Outcome.MOVED
        if not self.turns.try_request(shard):
            has_turn = await self.turn_queue.wait(shard, scope, client, follows_key=True)
            if not (has_turn and takes_requests(shard)):
                return record_of(scope).is_refused
        if shard.activity.holds_messages and scope["type"] == "websocket":
            # It would be closed without a response, and lose what its client had sent.
            await asyncio.sleep(_HANDSHAKE_RETRY_S)
            return False
        return True

    async def wait_for_turn(self, scope: Scope, client: Client | None) -> None:
        """Wait until a request without a shard may begin, or is refused."""
        if not self.turns.try_request(None):
            await self.turn_queue.wait(None, scope, client)

    def serve(
        self, shard: Shard, app: App, scope: Scope, receive: Receive, send: Send
    ) -> Awaitable[None]:
        """Run the application, or refuse the request. The caller must not suspend after `admit`."""
        record = record_of(scope)
        if record.refusal:
            count_refusal(shard, method_of(scope), record.refusal)
            record.refusal = ""
        if record.is_refused:
            return refuse(app, scope, send)
        if open_blocks.get():
            return _outside_blocks(partial(self.serve, shard, app, scope, receive, send))
        if self.slots is None or record.slot_request is None:
            return self._serve(shard, app, scope, receive, send)
        return self.slots.run(partial(self._serve, shard, app), app, scope, receive, send)

    async def _serve(
        self, shard: Shard, app: App, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if (entry := self._states.get(shard)) is None:  # the state generator failed, and was logged
            self.counts.errors["shard_failed"] += 1
            count_refusal(shard, method_of(scope), "the shard's state generator has failed")
            await respond(app, scope, send, 503, "The shard has failed.")
            return
        state, measure, new_charge, response_time, clean_ups = entry
        if self.owner_header is not None:
            send = with_header(send, self.owner_header)
        # A copy, because some servers give all requests of a connection the same dict.
        scope["state"] = {**(scope.get("state") or {}), "shard": shard, "shard_state": state}
        busy = response_time if response_time.unknown_threads.are_busy else None
        charge = new_charge()
        exchange: Exchange
        if scope["type"] == "websocket":
            clean_ups.reset()  # no stop is closing sockets, or `admit` would have refused this one
            exchange = SocketExchange(
                scope, receive, send, clean_ups, busy, turns=self.turns, shard=shard, charge=charge
            )
            receive = exchange.receive
        elif is_long_poll(scope):
            exchange = PollExchange(scope, receive, send, shard.activity)
            receive = exchange.receive
        else:
            exchange = Exchange(scope, send, busy)
        try:
            with Request(shard, exchange, None, method_of(scope)):
                if isinstance(state, StoredKeys):
                    await measure(state.serve(app, scope, receive, exchange.send))
                elif isinstance(state, RejectedShard):
                    run_app = partial(self._run_app, shard, app, scope, receive, exchange.send)
                    await measure(state.serve(app, scope, exchange.send, run_app))
                else:
                    await measure(self._run_app(shard, app, scope, receive, exchange.send))
        except (Exception, asyncio.CancelledError) as error:
            if not _absorb(error, exchange, shard, scope):
                raise
        finally:
            charge.end()
            if shard.activity.has_only_refused is not False:
                shard.activity.has_only_refused = exchange.is_refused
                self.unknown.record_response(shard, exchange)
            if exchange.busy is not None:
                exchange.end_busy()
        # The shard is already free to move, however slowly the client reads.
        if exchange.is_ending:
            await exchange.finish(app, self.counts)

    def _run_app(
        self, shard: Shard, app: App, scope: Scope, receive: Receive, send: Send
    ) -> Awaitable[None]:
        if shard.activity.flushes and scope["type"] == "http":  # it has an open store
            return serve_with_stores(app, scope, receive, send, self._store_errors, shard=shard)
        call: Awaitable[None] = app(scope, receive, send)
        return call


async def _outside_blocks(serve: Callable[[], Awaitable[None]]) -> None:
    """Hide a transaction from the request that it has made by calling the application."""
    token = open_blocks.set(())
    try:
        await serve()
    finally:
        open_blocks.reset(token)


def _absorb(error: BaseException, exchange: Exchange, shard: Shard, scope: Scope) -> bool:
    """Return whether a stop caused the handler's exception, and log what the server would not."""
    if exchange.absorbs(error):
        if isinstance(error, Exception):
            _log.debug("closed_websocket_failed shard=%r", shard.key, exc_info=error)
        return True
    if exchange.is_complete and isinstance(error, asyncio.CancelledError):
        _log.warning("server_cancelled_background_task path=%r", scope["path"])
    return False


def _as_context_manager(state: Any, concurrency: int) -> OpenState:
    if state is None:
        return lambda _: contextlib.nullcontext()
    if isinstance(state, StoredKeys):
        return state.open
    return generator_opener(state, concurrency)
