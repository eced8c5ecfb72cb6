"""The router's side of `Router.ask`.

A call is either in a link, or a task finds its owner with `Attempts`. It leaves a link for another
attempt only if it was never written, or its owner has rejected it. So no handler runs twice, and a
call that is given up may have begun only if it is in a link and was written. Only a call with an ID
is also repeated after that; see `repeats.py`.

The usual call needs no task and no timer of its own: its owner is known, and its link is open.
"""

import asyncio
import contextvars
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import msgspec

from shard_coordinator import errors
from shard_coordinator._support.alarm import Alarm
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.link.call_frames import STREAM_SUFFIX, Answer, Ask, Outcome
from shard_coordinator.link.health import TICK_S
from shard_coordinator.link.repair import LinkRepair, Table
from shard_coordinator.ownership.chains import Caller
from shard_coordinator.ownership.work import note_step, open_work
from shard_coordinator.routing.attempts import Attempts, Routes
from shard_coordinator.routing.call_keys import CallKeys
from shard_coordinator.routing.call_links import CallLink, CallLinks
from shard_coordinator.routing.interceptors import CallerInterceptors, CallerScope
from shard_coordinator.routing.lanes import Lane, has_room, send_more
from shard_coordinator.routing.methods import Method, codecs_of, read_answer
from shard_coordinator.routing.port_reports import PortReports
from shard_coordinator.routing.repeats import OLD_OWNER, Repeats, id_for
from shard_coordinator.routing.stream_channels import StreamChannel
from shard_coordinator.routing.table import Owner
from shard_coordinator.values.codec import ValueCodec
from shard_coordinator.wire.protocol import RoutedExecutor

_EXPIRY_GAP_S: Final = 0.01  # each search for expired calls reads all of them
_KEY_BYTES_MAX: Final = 1_024  # more than the nodes allow
_UNASSIGNED: Final = "the key has no known owner; check that an executor of its namespace runs"
_NO_PORT: Final = RoutedExecutor()
_NO_OWNER: Final = Owner(key="", executor="", epoch=0)


@dataclass(frozen=True, slots=True)
class AskResults[K, R]:
    """The outcome of `Router.ask_many`. Each key is in one of the fields."""

    values: dict[K, R] = field(default_factory=dict)
    """What the handlers have returned."""
    errors: dict[K, Exception] = field(default_factory=dict)
    """What `Router.ask` would have raised."""


@dataclass(slots=True, eq=False)
class _Group:
    """The calls of one `ask` or `ask_many`, which share a method, a deadline and a waiting task."""

    asker: Asker
    method: Method[Any, Any]
    requests: ValueCodec
    timeout_s: float
    deadline: float
    caller: Caller | None
    call_id: bytes | None = None
    calls: list[_Call] = field(default_factory=list)
    open_count: int = 0
    open_bytes: int = 0
    waiter: asyncio.Future[None] | None = None
    wakes_at: int = 0  # the `open_count` for which the waiter waits


@dataclass(slots=True)
class _Returned:
    """A response that was decoded for the call's interceptors."""

    value: Any


@dataclass(slots=True, eq=False)
class _Call:
    """One call. To `LinkRepair`, it is a channel."""

    group: _Group
    key: str
    frame: Ask
    owner: Owner = _NO_OWNER  # of the last attempt
    link: CallLink | None = None
    lane: Lane | None = None
    is_sent: bool = False
    is_given_up: bool = False
    attempts: Attempts | None = None
    rejection: errors.Misdirected | None = None  # the last one, from `owner`
    search: asyncio.Task[None] | None = None
    stream: StreamChannel | None = None  # that it opens
    scope: CallerScope | None = None  # until its interceptors have ended
    repeats: Repeats | None = None
    outcome: Answer | _Returned | Exception | None = None

    def enter(self, link: CallLink, owner: Owner, left_s: float, *, may_flush: bool) -> None:
        """Put the call into an open link."""
        self.link, self.owner = link, owner
        if link.is_old and self.frame.id is not None:  # that owner would ignore the ID
            self.answer(OLD_OWNER)
            return
        self.frame.left_s = left_s
        if self.frame.may_be_arriving is not (owner.moving_to is None):  # to assign it costs more
            self.frame.may_be_arriving = owner.moving_to is None
        if (caller := self.group.caller) is not None:
            self.frame.chain = caller.rank_of_call()
        link.add(self, may_flush=may_flush)

    def count_in(self, lane: Lane) -> None:
        """Take some of the lane's room until the call has an outcome."""
        if self.outcome is None:
            self.lane = lane
            lane.open_count += 1
            lane.open_bytes += len(self.frame.value)

    def answer(self, answer: Answer | _Returned | Exception) -> None:
        """Set the outcome of a call that is in no link any more."""
        if self.frame.id is not None and not isinstance(answer, _Returned):
            if (last := self._repeat_after(answer)) is None:
                return
            answer = last
        group, self.link, self.outcome = self.group, None, answer
        group.open_count -= 1
        group.open_bytes -= len(self.frame.value)
        if (lane := self.lane) is not None:
            lane.open_count -= 1
            lane.open_bytes -= len(self.frame.value)
        self.frame.value = b""
        if self.scope is not None:
            self._end_scope(self.scope)
        waiter = group.waiter
        if group.open_count <= group.wakes_at and waiter is not None and not waiter.done():
            waiter.set_result(None)

    def go_on(self, answer: Answer) -> None:
        """Leave the call's place in its link, and its interceptors, to its open stream."""
        if self.stream is not None and self.link is not None:
            scope, self.scope = self.scope, None
            self.stream.attach(self.link, self.frame, scope, answer)
            self.answer(_Returned(None))

    def _repeat_after(self, answer: Answer | Exception) -> Answer | Exception | None:
        """Return None if a call with an ID is sent again, and else its outcome."""
        if isinstance(answer, Answer) and not answer.outcome:
            return answer
        repeats = self.repeats = self.repeats or Repeats()
        pause_s = repeats.pause_after(answer, self.frame)
        if pause_s is not None and self.group.asker.repeat(self, pause_s):
            return None
        return repeats.outcome(answer)

    def _end_scope(self, scope: CallerScope) -> None:
        """The interceptors end with their own call, and not with the last one of a batch."""
        self.scope, self.frame.metadata, self.frame.trace = None, b"", b""
        try:
            self.outcome = _Returned(scope.end_with(self.result))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            self.outcome = error

    def retry(self, cause: str) -> None:
        self.link, self.is_sent, self.rejection = None, False, errors.Misdirected(cause)
        self.group.asker.find_owner(self)

    def lose(self, cause: str) -> None:
        call = f"{self.group.method.name!r} for {self.key!r}"
        self.answer(errors.OutcomeUnknown(f"{call} may run on {self.owner.executor!r}: {cause}"))

    def close(self, _kind: object, cause: str) -> None:
        """Leave a link whose owner does not respond."""
        if self.link is not None:
            self.link.withdraw(self)
            (self.lose if self.is_sent else self.retry)(cause)

    def give_up(self, cause: str) -> None:
        """End the call with the error that says whether it may have begun."""
        if self.outcome is not None:
            return
        self.is_given_up = True
        if self.search is not None:
            self.search.cancel()
        if self.link is not None:
            self.link.withdraw(self)
        if self.is_sent:
            self.lose(cause)
            return
        if self.rejection is not None:
            cause = f"{cause}; the last attempt was at {self.owner.executor!r}: {self.rejection}"
        name = self.group.method.name
        self.answer(errors.TimedOut(f"no owner of {self.key!r} has taken {name!r}: {cause}"))

    def result(self) -> Any:
        """Return the handler's value, or raise the call's error."""
        outcome, self.outcome = self.outcome, _TAKEN  # a traceback must not refer to its own error
        if isinstance(outcome, Answer):
            try:
                return read_answer(self.group.method, self.key, outcome)
            except errors.CallFailed as error:
                if outcome.outcome == Outcome.RETURNED:  # so the owner has counted a success
                    self.group.asker.report_unfit(self, str(error))
                raise
        if isinstance(outcome, _Returned):
            return outcome.value
        try:
            raise outcome or _TAKEN
        finally:
            del outcome


_TAKEN: Final = RuntimeError("the call has no outcome")


class _CallAddresses:
    """A routing table in which each executor has the address of its port for calls."""

    def __init__(self, router: Table) -> None:
        self._router: Final = router
        self.refresh: Final = router.refresh

    def owner(self, key: str) -> Owner | None:
        owner: Owner | None = self._router.owner(key)
        if owner is None:
            return None
        row = self._router.executors().get(owner.executor, _NO_PORT)
        return replace(owner, address=row.call_address)

    def executors(self) -> Mapping[str, RoutedExecutor]:
        return {
            name: msgspec.structs.replace(row, address=row.call_address)
            for name, row in self._router.executors().items()
            if row.call_address
        }


class Asker:
    """One router's calls and links. Create it in a context that belongs to no shard."""

    def __init__(
        self,
        routes: Routes,
        router: Table,
        keys: CallKeys,
        reports: PortReports,
        interceptors: CallerInterceptors,
    ) -> None:
        self._interceptors: Final = interceptors
        self._routes: Final = routes
        self._table: Final = routes.table
        self._clock: Final = routes.clock
        self._keys: Final = keys
        self._loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()
        self._links: Final = CallLinks(keys)
        self._repair: Final = LinkRepair(_CallAddresses(router), self._links)
        self._groups: Final[dict[_Group, None]] = {}
        self._alarm: Final = Alarm(self._expire)
        self._alarm_at = math.inf
        self.is_closed = False
        self._ticks: Final = asyncio.create_task(self._tick())
        self._reports: Final = asyncio.create_task(reports.run(self._links, router.executors))

    async def ask(
        self,
        key: Key,
        method: Method[Any, Any],
        request: Any,
        timeout_s: float,
        call_id: Key | None,
    ) -> Any:
        """See `Router.ask`."""
        group = self._begin_group(method, timeout_s, call_id)
        try:
            call = self._begin(group, key, request, timeout_s, may_flush=True)
            if group.open_count:
                group.waiter = self._loop.create_future()
                await group.waiter
        finally:
            self._end_group(group)
        return call.result()

    async def open_stream(
        self,
        stream: StreamChannel,
        key: Key,
        method: Method[Any, Any],
        request: Any,
        timeout_s: float,
    ) -> None:
        """Return once an owner has begun the stream. Raises the errors of `ask`."""
        group = self._begin_group(method, timeout_s, None)
        try:
            call = self._begin(group, key, request, timeout_s, may_flush=False)
            call.stream, call.frame.method = stream, method.name + STREAM_SUFFIX
            await self._wait(group, 0)
        finally:
            self._end_group(group)
        call.result()

    async def ask_many[K: Key, Q, R](
        self, requests: Mapping[K, Q], method: Method[Q, R], timeout_s: float, call_id: Key | None
    ) -> AskResults[K, R]:
        """See `Router.ask_many`."""
        if not isinstance(requests, Mapping):
            raise TypeError(f"expected a request for each key, got {type(requests).__name__}")
        results, calls, left_s = AskResults[K, R](), dict[K, _Call](), timeout_s
        group = self._begin_group(method, timeout_s, call_id)

        def begin(key: K, request: Q, lane: Lane | None) -> None:
            try:
                calls[key] = call = self._begin(group, key, request, left_s, may_flush=False)
            except Exception as error:  # noqa: BLE001 - other keys may have been sent already
                results.errors[key] = error
            else:
                if lane is not None:
                    call.count_in(lane)

        try:
            items, lanes = list(requests.items()), list[Lane]()
            for index, (key, request) in enumerate(items):
                if not has_room(len(items) - 1, group.open_bytes):
                    lanes = self._lanes(group, items[index:])
                    break
                begin(key, request, None)
            while lanes := send_more(lanes, begin):
                await self._wait(group, group.open_count - 1)
                left_s = group.deadline - self._clock()
            await self._wait(group, 0)
        finally:
            self._end_group(group)
        for key, _ in items:
            try:
                if (call := calls.get(key)) is not None:
                    results.values[key] = call.result()
            except Exception as error:  # noqa: BLE001 - it belongs to this key alone
                results.errors[key] = error
        return results

    def _lanes(self, group: _Group, unsent: Iterable[tuple[Key, object]]) -> list[Lane]:
        """Divide a batch that does not fit by its keys' owners."""
        lanes, owner = defaultdict[str, Lane](Lane), self._table.owner
        for call in group.calls:
            call.count_in(lanes[(owner(call.key) or _NO_OWNER).executor])
        for key, request in unsent:
            lanes[(owner(str(key)) or _NO_OWNER).executor].unsent.append((key, request))
        if (unknown := lanes.get(_NO_OWNER.executor)) is not None:
            unknown.overlapping = [lane for lane in lanes.values() if lane is not unknown]
            for lane in unknown.overlapping:
                lane.overlapping = [unknown]
        return list(lanes.values())

    async def _wait(self, group: _Group, open_count: int) -> None:
        if group.open_count > open_count:
            group.wakes_at, group.waiter = open_count, self._loop.create_future()
            await group.waiter

    def _begin_group(
        self, method: Method[Any, Any], timeout_s: float, call_id: Key | None
    ) -> _Group:
        requests = codecs_of(method)[0]  # raises before the handler runs, instead of after
        if not timeout_s > 0:
            raise ValueError(f"timeout_s must be positive, got {timeout_s!r}")
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("use a router only on the event loop that has entered it")
        caller = Caller(around) if (around := open_work()) else None
        frame_id = None
        if call_id is not None or method.once:  # no repeat may outlast its receipt
            frame_id, timeout_s = id_for(method, call_id), min(timeout_s, method.remember_s / 2)
        deadline = self._clock() + timeout_s
        group = _Group(self, method, requests, timeout_s, deadline, caller, frame_id)
        self._groups[group] = None
        if deadline < self._alarm_at:
            self._alarm_at = deadline
            self._alarm.set(timeout_s)
        return group

    def _end_group(self, group: _Group) -> None:
        del self._groups[group]
        if group.caller is not None and not group.method.read_only:
            note_step()  # of a request that has made these calls
        if group.open_count:
            for call in group.calls:
                if (scope := call.scope) is not None:
                    call.scope = None
                    scope.abandon()
                call.give_up("its caller was cancelled")
        group.calls.clear()  # they refer to the group

    def _begin(
        self, group: _Group, key: Key, request: object, left_s: float, *, may_flush: bool
    ) -> _Call:
        """Send a call, or begin the search for its owner."""
        if type(key) is not str:
            key = str(key_text(key))
        owner, link = self._table.owner(key), None
        if owner is not None and owner.epoch:
            address = self._table.executors().get(owner.executor, _NO_PORT).call_address
            link = self._links.open_link(address)
        elif len(key.encode()) > _KEY_BYTES_MAX:  # a fallback fleet has an owner for any text
            raise ValueError(f"the key {key[:64]!r}... is too long")
        value, outline = group.requests.encode(request), group.requests.outline
        frame = Ask(0, group.method.name, key, value, 0.0, True, None, outline)
        if group.call_id is not None:
            frame.id = group.call_id
        call = _Call(group, key, frame)
        if self._interceptors.are_used:
            scope = call.scope = self._interceptors.begin(key, group.method, request)
            call.frame.metadata, call.frame.trace = scope.metadata, scope.trace
        group.calls.append(call)
        group.open_count += 1
        group.open_bytes += len(value)
        if self.is_closed:
            call.give_up("the router is closed")
        elif left_s <= 0.0:
            call.give_up(f"the other keys have taken {group.timeout_s:g} s")
        elif owner is None or link is None:
            self.find_owner(call)
        else:
            call.enter(link, owner, float(left_s), may_flush=may_flush)
        return call

    def repeat(self, call: _Call, pause_s: float) -> bool:
        """Send a call with an ID again after the pause. Return False if no time is left."""
        if call.is_given_up or self._clock() + pause_s >= call.group.deadline:
            return False
        call.link, call.is_sent, call.rejection, call.attempts = None, False, None, None
        call.search = self._loop.create_task(
            self._pause(call, pause_s), context=self._context.copy()
        )
        return True

    async def _pause(self, call: _Call, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        self.find_owner(call)

    def find_owner(self, call: _Call) -> None:
        """Send a call that may be sent again, as soon as an owner can take it."""
        if call.attempts is None:
            left_s = call.group.deadline - self._clock()
            call.attempts = Attempts(self._routes, call.key, max(0.0, round(left_s, 3)))
        if call.rejection is not None:
            call.attempts.reject(call.owner, call.rejection)
        search = self._search(call, call.attempts)
        call.search = self._loop.create_task(search, context=self._context.copy())

    async def _search(self, call: _Call, attempts: Attempts) -> None:
        try:
            await attempts.run(None, partial(self._attempt, call))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            if call.outcome is not None:
                return
            if isinstance(error, errors.OutcomeUnknown):  # of the lookup, and not of the call
                call.answer(errors.Unassigned(f"shard {call.key!r} has no known owner: {error}"))
            elif isinstance(error, errors.Unassigned):  # no time is left for another lookup
                call.give_up(_UNASSIGNED)
            else:
                call.answer(error)

    async def _attempt(self, call: _Call, owner: Owner) -> None:
        try:
            await self._send(call, owner)
        except errors.Misdirected as error:
            call.owner, call.rejection = owner, error
            raise

    async def _send(self, call: _Call, owner: Owner) -> None:
        row = self._table.executors().get(owner.executor)
        if row is None:
            raise errors.Misdirected("the routing table does not have it yet")
        if not row.call_address:
            is_confirmed = call.rejection is not None and call.owner == owner
            if not is_confirmed or self._routes.router.is_stale:
                raise errors.Misdirected("it serves no methods")  # unless it was just replaced
            detail = f"{owner.executor!r}, the owner of {call.key!r}, serves no methods"
            raise errors.CallRefused(detail, reason="unknown_method")
        self._keys.follow()  # a table from a file has not caused that
        await self._keys.wait_for_first()
        self._keys.require()
        link = await self._links.link(row.call_address, "")
        left_s = call.group.deadline - self._clock()
        if left_s > 0.0 and call.outcome is None:  # otherwise `_expire` ends it, or has done so
            call.enter(link, owner, left_s, may_flush=False)

    def report_unfit(self, call: _Call, error: str) -> None:
        """Tell the owner that its response does not fit, if a link to it is still open."""
        address = self._table.executors().get(call.owner.executor, _NO_PORT).call_address
        if (link := self._links.open_link(address)) is not None:
            # A newer link may have given the call's number to another.
            link.report_error(msgspec.structs.replace(call.frame, number=0), error)

    def _expire(self) -> None:
        now, next_at = self._clock(), math.inf
        for group in self._groups:
            if group.deadline > now:
                next_at = min(next_at, group.deadline)
                continue
            for call in group.calls if group.open_count else ():
                if call.link is not None and call.is_sent:
                    error = f"no answer within its caller's {group.timeout_s:g} s"
                    call.link.report_error(call.frame, error)
                call.give_up(self._cause_of_expiry(call))
        self._alarm_at = max(next_at, now + _EXPIRY_GAP_S)
        self._alarm.set(self._alarm_at - now)

    def _cause_of_expiry(self, call: _Call) -> str:
        cause = f"no answer within {call.group.timeout_s:g} s"
        if self._routes.router.is_stale or self._table.owner(call.key) is not None:
            return cause
        return f"{cause}; {_UNASSIGNED}"

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._interceptors.find_tracers()
            self._links.look_for_pause()
            self._links.health.tick()
            self._repair.tick("", is_member=True, is_cut_off=False)

    async def close(self) -> None:
        """End all calls and links."""
        self.is_closed = True
        self._alarm.set(math.inf)
        for group in self._groups:
            for call in group.calls:
                call.give_up("the router was closed")
        await cancel_tasks([self._ticks, self._reports])
        await self._repair.close()
        await self._links.close()
