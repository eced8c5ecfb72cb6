"""The one way into the code that handles a request for a local shard.

`Executor.serve` and `receive`, `Switchboard`, the middleware and a server's own outermost block all
enter a `Request`. It makes the handler running work, tells a rejection from an interruption, and
counts the request for operators.

`Misdirected` tells a sender that nothing has happened, so the sender repeats the request. But the
kit also raises it for a later step of a handler, whose earlier steps stay saved. After a step, as
`work.py` defines it, the kit's refusal therefore leaves the request as `OutcomeUnknown`. Code
inside the request still catches `Misdirected`, and one that the program raises is never changed.
To call every refusal unknown would fail the requests that merely arrive as their shard stops.
"""

import asyncio
from typing import Final, Protocol

from shard_coordinator._support.contexts import running_work
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.errors import LeaseLost, Misdirected, OutcomeUnknown
from shard_coordinator.ownership.activity import Activity, Rank, Use
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.chains import admits, rank_handler, rank_of_local_call
from shard_coordinator.ownership.request_counts import LONG_REQUEST_S, RequestCounts
from shard_coordinator.ownership.work import Work, is_refusal, open_work, refusal

# The methods under which requests are counted, besides those of calls and of HTTP.
SWITCHBOARD: Final = "switchboard"
BATCH: Final = "batch"
IN_USE: Final = "in_use"
_BACKGROUND: Final = "background"
_IN_CALLERS_CODE: Final = (SWITCHBOARD, BATCH, IN_USE)


class _StoppedHalfway(OutcomeUnknown, LeaseLost):
    """Ends a program's own block, whose code expects `LeaseLost` if a stop has cut it short."""


class _State(Protocol):
    @property
    def key(self) -> str: ...

    @property
    def requests(self) -> RequestCounts | None: ...


class OwnedShard(Protocol):
    """What a request needs of a `Shard`, whose `in_use` imports this module."""

    @property
    def key(self) -> str:
        """The shard's key."""

    @property
    def activity(self) -> Activity:
        """Its running work."""

    @property
    def _state(self) -> _State: ...

    def may_act(self) -> bool:
        """Whether it is owned."""


def takes_requests(shard: OwnedShard) -> bool:
    """Whether a request may begin, because the shard is owned, and neither paused nor stopping."""
    return shard.may_act() and not shard.activity.is_closed


def count_refusal(shard: OwnedShard, method: str, error: str) -> None:
    """Count a request that has failed before it was entered, as for overload."""
    if (requests := shard._state.requests) is not None:  # noqa: SLF001 - internal to the kit
        requests.record(shard.key, method, None, error)


def caller_left(waited_s: float | None) -> str:
    """Return the error of a request whose caller has left without a response, or "".

    Such a caller does not say whether its time was up. One that leaves early is not counted,
    because a user who follows the next link does that too.
    """
    if waited_s is None or waited_s < LONG_REQUEST_S:
        return ""
    return f"its caller left after {waited_s:.0f} s without a response"


class Request(Work):
    """A request in progress.

        with Request(shard):
            await handle(shard)

    On the event loop, enter it right after `owned` has returned the shard. In a thread, call
    `require_admitted` inside it, because the shard stops in another thread.
    """

    __slots__ = ("is_served", "method", "shard")
    is_entry = True

    def __init__(
        self,
        shard: OwnedShard,
        use: Use | None = None,
        around: tuple[Work, ...] | None = None,
        method: str = SWITCHBOARD,
    ) -> None:
        """Prepare a request, which a stop ends through `use`, or by default like a block."""
        if around is None:
            around = open_work()
        if use is None:
            use = _Handler(shard.activity, "a request", around)
        Work.__init__(self, shard.activity, use, around)
        self.shard: Final = shard
        self.method: Final = method
        self.is_served = True
        """Whether it is counted. A request that is refused counts where it is repeated."""

    @staticmethod
    def whole(
        shard: OwnedShard,
        method: str,
        what: str = "a request",
        around: tuple[Work, ...] | None = None,
        rank: Rank | None = None,
    ) -> Request:
        """Prepare a request that is refused no block while it runs, even in a loop.

        That is for a handler that has no way to tell its sender how far it has come.
        """
        if around is None:
            around = open_work()
        use = _WholeHandler(shard.activity, what, around)
        if rank is not None:
            rank_handler(use, shard.activity, rank)
        return Request(shard, use, around, method)

    @staticmethod
    def of_block(shard: OwnedShard, block: Block, around: tuple[Work, ...]) -> Request:
        """Prepare the request of an outermost block.

        It is not counted in a task that outlives the call or the web request that started it,
        because no client waits for that task. The other ways run in their caller's context, so a
        server's later requests may follow them there.
        """
        for work in running_work.get():
            if isinstance(work, Request) and work.method not in _IN_CALLERS_CODE:
                request = _BlockRequest(shard, block, around, method=_BACKGROUND)
                request.is_served = False
                return request
        block.is_unanswered = True
        return _BlockRequest(shard, block, around, IN_USE)  # a keyword would slow down each block

    def require_admitted(self) -> None:
        """Raise `Misdirected` if the shard has closed since the request found it."""
        if takes_requests(self.shard):
            return
        if not (self.shard.may_act() and admits(self.activity, rank_of_local_call())):
            raise refusal(f"shard {self.shard.key!r} has just stopped", is_temporary=True)

    def returning[T](self, result: T) -> T:
        """Pass on a handler's result. One that returns its shard has only looked it up."""
        self.is_served = result is not self.shard
        return result

    def fail_now(self, error: str) -> None:
        """Count it as failed, because its caller waits no longer, and it may never end."""
        state = self.shard._state  # noqa: SLF001 - internal to the kit
        if (use := self.use) is not None and self.is_served and state.requests is not None:
            self.is_served = False
            latency_s = use.latency_s(self.activity.age_s(use))
            state.requests.record(state.key, self.method, latency_s, error)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if (use := self.use) is None:
            return
        activity, state = self.activity, self.shard._state  # noqa: SLF001 - internal to the kit
        now, is_served, is_refused_halfway = activity.clock(), self.is_served, False
        if error is not None:
            if is_refused_halfway := self._is_refused_halfway(error):
                self._report_refusal(use)
            elif self._is_rejection(error):
                is_served = False
        if is_served and state.requests is not None:
            latency_s = use.latency_s(activity.age_s(use, now))
            failure = use.failure(error)
            if error is not None and not failure and self._has_caller_left(use, error):
                failure = caller_left(latency_s)
            state.requests.record(state.key, self.method, latency_s, failure)
        self.release()
        use.end_in(activity, error, now)
        if is_refused_halfway:
            kind = self._kind_of_halfway_error()
            raise kind(f"the request has done part of its work: {error}") from error

    def _has_caller_left(self, use: Use, error: BaseException) -> bool:
        """A program's own block is left out, because a timeout may be its usual end."""
        is_cancelled = isinstance(error, asyncio.CancelledError)
        return is_cancelled and use.is_unanswered and self.method != IN_USE

    def _kind_of_halfway_error(self) -> type[OutcomeUnknown]:
        return OutcomeUnknown

    def _is_rejection(self, error: BaseException) -> bool:
        """The program's own `Misdirected` fails a call or a web request. Others are repeated."""
        is_misdirected = isinstance(error, Misdirected) and self.method in _IN_CALLERS_CODE
        return is_misdirected or is_refusal(error)


class _BlockRequest(Request):
    """The request of a program's own outermost block."""

    __slots__ = ()

    def _kind_of_halfway_error(self) -> type[OutcomeUnknown]:
        is_stopped = self.activity.is_wanted or self.activity.is_stopping
        return _StoppedHalfway if is_stopped else OutcomeUnknown


class _Handler(Block):
    """The block in which the kit calls a handler."""

    is_unanswered = True

    def failure(self, error: BaseException | None) -> str:
        if error is None:
            return ""
        is_cancelled = isinstance(error, asyncio.CancelledError)
        if is_cancelled and not (self._task and self._task.cancelling()):
            return error_text(error)  # the handler has raised it, and no caller has left
        return super().failure(error)

    def end_in(self, activity: Activity, error: BaseException | None, now: float) -> None:
        if error is None:
            for outer in self._around:
                outer.has_step = True
        elif isinstance(error, asyncio.CancelledError) and activity.is_wanted:
            activity.stop_record.note_doubt("a request was cancelled by its caller")
        Block.end_in(self, activity, error, now)


class _WholeHandler(_Handler):
    def admits_late(self, block: Use, *, is_looping: bool) -> bool:  # noqa: ARG002
        return True
