"""The runs of scheduled jobs that operators have requested.

Requests are not replicated. The leader offers each to its shard's owner, and to later owners,
until one reports that the run has begun. Owners repeat their reports to a new leader, so an
election loses only the requests that no owner had received.

A result counts only if it names the request's ID. The job's record would not do: it may show the
success of a run that began before the request, and so missed the change that prompted it. For the
same reason, the leader joins two requests only while it has offered neither. After that, only the
owner knows whether the run has begun, and it joins them.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from heapq import nsmallest
from math import inf
from typing import Final

from coordinator.core.commands import Refused
from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState

REQUESTS_MAX: Final = 10_000
"""Requests that have not ended. As many others are kept for their results."""
OFFERS_MAX: Final = 50
"""Requests in one response."""
REPEAT_OFFER_S: Final = 10.0
"""An owner forgets a waiting request when it restarts the shard, which need not change epoch."""
UNCONFIRMED_S: Final = 600.0
"""A request that no owner has confirmed for so long is lost, so that it cannot run days later."""
REVIEW_S: Final = 1.0
"""Between passes over the requests. A pass at every heartbeat would cost too much."""


class RunState(StrEnum):
    """The progress of a requested run. A `lost` one may have run, in part or in full."""

    WAITING = "waiting"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    LOST = "lost"


_OPEN: Final = (RunState.WAITING, RunState.RUNNING)


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """A requested run, as the leader and the owner exchange it. Times are Unix milliseconds."""

    id: str
    job: str
    key: str
    requested_ms: int
    epoch: int = 0
    """The shard's epoch when the request was last offered, or 0."""
    state: RunState = RunState.WAITING
    due_ms: int = 0
    duration_ms: int = 0
    error: str = ""


@dataclass(slots=True, eq=False)
class Request:
    """A run, and how far its delivery has come."""

    run: Run
    confirmed_at: float
    """When an owner last reported it, or else when it was made."""
    confirmed_epoch: int = 0
    executor: str | None = None
    """To whom it was last offered."""
    offered_at: float = -inf

    def needs_offer(self, shard: Shard, now: float) -> bool:
        """Whether it waits, and the shard's owner may not know that."""
        is_known = self.confirmed_epoch == shard.epoch and now - self.confirmed_at < REPEAT_OFFER_S
        return self.run.state is RunState.WAITING and not is_known


class RunRequests:
    """The requested runs of one namespace."""

    def __init__(self, obstacle: Callable[[NamespaceState, str, str], Refused | None]) -> None:
        """`obstacle` takes a job and a key, and says why that job cannot run."""
        self._obstacle = obstacle
        self._open: dict[str, Request] = {}
        self._recent = OrderedDict[str, Request]()  # those that have ended, or joined another
        self._unoffered: dict[tuple[str, str], Request] = {}  # by job and key
        self._to_offer = defaultdict[str | None, list[Request]](list)  # by owner; may be outdated
        self._reviewed_at = -inf

    def find(self, namespace: NamespaceState, run_id: str, now: float) -> Request | None:
        """Return the request with this ID, or the one that it has joined."""
        self._review(namespace, now)
        return self._open.get(run_id) or self._recent.get(run_id)

    def add(self, shard: Shard, run: Run, now: float) -> Request | None:
        """Accept a request with a new ID. Return None if too many are open."""
        if (joined := self._unoffered.get((run.job, run.key))) is not None:
            self._remember(run.id, joined)
            return joined
        if len(self._open) >= REQUESTS_MAX:
            return None
        request = self._open[run.id] = self._unoffered[run.job, run.key] = Request(run, now)
        self._to_offer[shard.executor].append(request)
        return request

    def has_offers(self, namespace: NamespaceState, executor: str, now: float) -> bool:
        """Whether the executor should fetch requests."""
        return bool(self._open and self._offers(namespace, executor, now))

    def offer(self, namespace: NamespaceState, executor: str, now: float) -> list[Run]:
        """Return requests for the executor. They take turns, since it may not accept some yet."""
        offers = self._offers(namespace, executor, now)
        chosen = nsmallest(OFFERS_MAX, offers, key=lambda request: request.offered_at)
        for request in chosen:
            request.executor, request.offered_at = executor, now
            epoch = namespace.shards[request.run.key].epoch
            self._update(request, replace(request.run, epoch=epoch))
        return [request.run for request in chosen]

    def record(
        self, namespace: NamespaceState, executor: str, reports: Iterable[Run], now: float
    ) -> None:
        """Take an executor's reports, which may arrive late or twice."""
        for run in reports:
            shard = namespace.shards.get(run.key)
            if shard is None or run.id in self._recent or not _may_report(executor, shard, run):
                continue
            if run.id not in self._open and len(self._open) < REQUESTS_MAX:
                self._open[run.id] = Request(run, now)  # an earlier leader has accepted it
            request = self._open.get(run.id)
            if request is not None and _continues(request.run, run):
                request.executor = executor
                request.confirmed_at, request.confirmed_epoch = now, run.epoch
                self._update(request, run)

    def _offers(self, namespace: NamespaceState, executor: str, now: float) -> list[Request]:
        self._review(namespace, now)
        owned = namespace.owned(executor)
        return [
            request
            for request in self._to_offer.get(executor, ())
            if request.run.key in owned
            and request.needs_offer(namespace.shards[request.run.key], now)
        ]

    def _review(self, namespace: NamespaceState, now: float) -> None:
        """End the requests that are lost, and follow the others to their shards' owners."""
        if now - self._reviewed_at < REVIEW_S:
            return
        self._reviewed_at = now
        self._to_offer.clear()
        for request in list(self._open.values()):
            if why := self._why_lost(namespace, request, now):
                self._update(request, replace(request.run, state=RunState.LOST, error=why))
            elif request.needs_offer(shard := namespace.shards[request.run.key], now):
                self._to_offer[shard.executor].append(request)

    def _why_lost(self, namespace: NamespaceState, request: Request, now: float) -> str:
        run = request.run
        if run.state is RunState.RUNNING:
            if namespace.owned(request.executor or "").get(run.key) == run.epoch:
                return ""
            return f"executor {request.executor} lost the shard before it reported a result"
        if (obstacle := self._obstacle(namespace, run.job, run.key)) is not None:
            return obstacle.detail
        if now - request.confirmed_at >= UNCONFIRMED_S:
            return f"no executor has run the shard for {UNCONFIRMED_S / 60:.0f} minutes"
        return ""

    def _update(self, request: Request, run: Run) -> None:
        request.run = run
        if self._unoffered.get((run.job, run.key)) is request:
            del self._unoffered[run.job, run.key]
        if run.state not in _OPEN:
            self._remember(run.id, self._open.pop(run.id))

    def _remember(self, run_id: str, request: Request) -> None:
        self._recent[run_id] = request
        if len(self._recent) > REQUESTS_MAX:
            self._recent.popitem(last=False)


def _may_report(executor: str, shard: Shard, run: Run) -> bool:
    """A result stays true after its shard has moved. Other states do not."""
    if run.state in _OPEN:
        return (executor, run.epoch) == (shard.executor, shard.epoch)
    return executor in (shard.executor, shard.previous, shard.reserved)


def _continues(known: Run, report: Run) -> bool:
    if (report.job, report.key) != (known.job, known.key) or report.epoch < known.epoch:
        return False
    return known.state is RunState.WAITING or report.state is not RunState.WAITING
