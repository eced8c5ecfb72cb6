"""Sends API requests to a cluster, handling authentication, failover, retries and errors.

A node that has had no leader for 3 s is left, and its read is repeated elsewhere. If a full leader
closes the connection after its response, followers forward for a while, or each heartbeat would
need a handshake. A request that the client can do without, such as a batch of lookups, is not
retried if a proxy rejects it, because a proxy may allow only some routes or bodies.
"""

import asyncio
import math
import os
import random
import ssl
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Final, Self, TypedDict

import msgspec

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.forks import new_rng
from shard_coordinator._support.secret_values import Secret, hide
from shard_coordinator.network import proxies
from shard_coordinator.network.calls import Call
from shard_coordinator.network.consistency import IS_LINEARIZABLE
from shard_coordinator.network.discovery import Discovery
from shard_coordinator.network.endpoints import LOCAL, Endpoints, parse_endpoints
from shard_coordinator.network.environment import (
    connection_variables,
    read_endpoints,
    read_tls,
    read_token,
)
from shard_coordinator.network.retry import RetryBudget, full_jitter_s, spread_s
from shard_coordinator.network.tls_files import TlsFiles
from shard_coordinator.network.token_file import TokenFile
from shard_coordinator.network.transport import Response, Transport, TransportFailed, transport_to
from shard_coordinator.wire import protocol

ATTEMPT_TIMEOUT_S: Final = 5.0  # after this, try another node
NOT_MODIFIED: Final = 304
_TOKENS_PER_ATTEMPT: Final = 2  # a rejected token may have been rotated a moment ago
_OK_STATUSES: Final = range(200, 300)
_FAILOVER_WAIT_S: Final = 0.05  # maximum jitter before trying the next node
_NOT_FOUND: Final = 404
_RETRIED_STATUSES: Final = frozenset({None, 429, 502, 503, 504})
# Limits of the search for a node that has a leader. They bound what it adds to a read in an outage.
_SEARCH_ATTEMPTS_MIN: Final = 4  # one URL may stand for several nodes
_SEARCH_ATTEMPT_S: Final = 2.0  # plus the time that the first response took
_SEARCH_PAUSE_S: Final = 3.0  # after a search has failed


class Access(TypedDict, total=False):
    """Authentication and TLS options accepted by `Executor`, `Router` and `Operator`.

    A client without `endpoints` connects to `SHARDCTL_ENDPOINTS`, or else to 127.0.0.1:7070. Its
    options default to `SHARDCTL_TOKEN_FILE` or `SHARDCTL_TOKEN`, and to `SHARDCTL_CA_FILE`,
    `SHARDCTL_CERTIFICATE` and `SHARDCTL_KEY`. A client with `endpoints` ignores the environment,
    whose credentials may belong to another cluster.

    The endpoint `local://` is a node for this user and machine, which starts when it is needed.
    """

    token: str | None
    """A bearer token. Cannot be combined with `token_file`."""
    token_file: str | os.PathLike[str] | None
    """A file that contains the token. It is reloaded when it changes."""
    tls: TlsFiles | ssl.SSLContext | None
    """The trusted CAs (default: the system's), and optionally a client certificate.
    `TlsFiles` are reloaded when they change. An `SSLContext` is used as it is."""


class Connection:
    """A client's connection to a cluster. It follows the leader and retries transient errors.

    It learns the cluster's members from responses, and uses them when an endpoint fails. It
    prefers a node that has a leader, and reads from another only while it finds none.

    Connection errors, 429, 502 to 504 and a proxy's own responses are retried with full jitter,
    within the caller's deadline and a retry budget that all requests share.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        token_file: str | os.PathLike[str] | None = None,
        tls: TlsFiles | ssl.SSLContext | None = None,
        transport: Transport | None = None,
        rng: random.Random | None = None,
        monotonic: Callable[[], float] = lease_now_s,
        sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
        mint: Callable[[], str] = lambda: uuid.uuid4().hex,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
    ) -> None:
        token = hide(token)
        if endpoints is None:
            environment = connection_variables()
            tls = tls or read_tls(environment)
            if token is None and token_file is None:
                token, token_file = read_token(environment)
            parse = partial(read_endpoints, environment)
        else:
            parse = partial(parse_endpoints, endpoints)
        endpoints = parse(has_tls=tls is not None, has_token=bool(token or token_file))
        self._rng: Final = rng or new_rng()
        self._endpoints: Final = Endpoints(endpoints, self._rng)
        if token is not None and token_file is not None:
            raise ValueError("pass either `token` or `token_file`, not both")
        self._token: Final = token
        self._token_file: Final = (
            None if token_file is None else TokenFile(token_file, monotonic=monotonic)
        )
        self.has_credentials: Final = bool(tls or token or token_file)
        self._may_use_certificate: Final = tls is not None and not token and token_file is None
        self._transport: Final[Transport] = transport or default_transport(endpoints, tls)
        self._monotonic: Final = monotonic
        self._discovery: Final = Discovery(self._endpoints, self._transport, monotonic)
        self._sleep: Final = sleep
        self._new_id: Final = mint
        self._attempt_timeout_s: Final = attempt_timeout_s
        self._budget: Final = RetryBudget()
        self.answered_at = -math.inf  # monotonic time of the last response
        self.quorum_at = -math.inf  # the latest time at which a response shows that a node led
        self.reached_at = -math.inf  # when the latest request that succeeded at a node was sent
        self.on_old_read: Callable[[float], object] = lambda _age_s: None
        """Called when a read is served by a node without a leader, because no other was found."""
        self.on_partial_read: Callable[[list[str]], object] = lambda _warnings: None
        """Called when a read lacks the leader's data, because the leader was not reached."""
        self._next_search_at = -math.inf

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the transport."""
        try:
            await self._discovery.close()
        finally:
            await self._transport.close()

    @property
    def cluster_id(self) -> str:
        """The cluster of the last response."""
        return self._discovery.cluster_id

    @property
    def leader(self) -> str | None:
        """The base URL of the last known leader."""
        return self._endpoints.leader

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The configured base URLs."""
        return self._endpoints.urls

    def move_on(self) -> None:
        """Send future reads to the next node, because this one is behind or partitioned."""
        self._endpoints.move_on(self._endpoints.pick(needs_leader=False))

    def keep_spares(self, interval_s: float) -> None:
        """Keep a connection to each follower ready for a failover. Call it every `interval_s`."""
        self._discovery.keep_spares(interval_s)

    async def send[T](self, call: Call[T], *, timeout_s: float) -> T:
        """Send a request, retrying until the deadline, and return the decoded response."""
        return decoded_answer(call, await self.fetch(call, timeout_s=timeout_s))

    async def fetch[T](self, call: Call[T], *, timeout_s: float) -> Response:
        """Send a request, retrying until the deadline, and return the raw response."""
        deadline = self._monotonic() + timeout_s
        key = self._new_id() if call.is_mutation else ""
        self._budget.earn(self._monotonic())
        failures = _Failures(is_mutation=call.is_mutation)
        while True:
            remaining_s = max(deadline - self._monotonic(), 0.0)
            if failures.count and remaining_s == 0.0:  # the wait ended late
                raise failures.final_error() from None
            is_cut_short = remaining_s < self._attempt_timeout_s
            attempt_s = remaining_s if is_cut_short else self._attempt_timeout_s
            try:
                return await self._attempt(call, key, attempt_s, is_cut_short=is_cut_short)
            except errors.ShardCoordinatorError as failure:
                if _is_expected(call, failure) or not proxies.is_transient(failure):
                    raise
                failures.add(failure, is_late=is_cut_short and remaining_s < timeout_s / 2)
                wait_s = self._wait_s(failure, failures.count)
                if wait_s is None or not self._reserve_retry(wait_s, deadline):
                    raise failures.final_error() from None
            await self._sleep(wait_s)

    async def once[T](self, call: Call[T], *, timeout_s: float) -> Response:
        """Send a request without retries and return the raw response, which may be a 304."""
        return await self._attempt(call, self._new_id() if call.is_mutation else "", timeout_s)

    async def send_to[T](
        self, node_url: str, call: Call[T], *, timeout_s: float, lookup_s: float = 0.0
    ) -> T:
        """Send a read to one node, without retries, and return the decoded response.

        The DNS lookup of its name may take `lookup_s` before the timeout begins.
        """
        url = self._endpoints.usable_url(node_url)
        if url is None:
            raise errors.Unreachable(f"{node_url!r} is invalid, or lacks the endpoints' TLS")
        if lookup_s:
            await self._discovery.look_up(url, lookup_s)
        await self._discovery.verify(url, timeout_s)
        response = await self._exchange(url, call, "", timeout_s)
        return decoded_answer(call, self._checked(url, response))

    def _wait_s(self, failure: errors.ShardCoordinatorError, failures: int) -> float | None:
        """Return the delay before the next attempt, or None if the error is not retryable."""
        is_retried = failure.status in _RETRIED_STATUSES or proxies.is_proxy_error(failure)
        match failure:
            case errors.RateLimited(retry_after_s=None, reason="quota_exceeded"):
                return None  # waiting does not free a quota
            case _ if not is_retried:
                return None
            case _ if failure.retry_after_s is not None:
                return spread_s(failure.retry_after_s, self._rng)
            case _ if failure.status is None and failures < self._endpoints.count:
                return self._rng.uniform(0.0, _FAILOVER_WAIT_S)
            case _:
                return full_jitter_s(failures, self._rng)

    def _reserve_retry(self, wait_s: float, deadline: float) -> bool:
        """Take a retry from the budget. Return False if there is none, or no time for it."""
        now = self._monotonic()
        if now + wait_s >= deadline:
            return False
        return self._budget.spend(now)

    async def _attempt[T](
        self, call: Call[T], key: str, timeout_s: float, *, is_cut_short: bool = False
    ) -> Response:
        """Choose a node, and return its successful response or raise its error.

        If the caller's deadline has cut the attempt short, a timeout says little about the node.
        """
        is_poll = _is_long_poll(call)
        if call.method == "GET" and not is_poll:
            return await self._read(call, key, timeout_s, is_cut_short=is_cut_short)
        url, timeout_s = await self._discovery.choose(timeout_s, needs_leader=call.needs_leader)
        if is_poll:
            await self._discovery.begin_poll(url)
        response = await self._exchange(url, call, key, timeout_s, is_cut_short=is_cut_short)
        if is_poll:
            self._discovery.end_poll(url)
        if response.is_leaderless:
            self._endpoints.observe_refusal(url)
        return self._checked(url, response)

    async def _read[T](
        self, call: Call[T], key: str, timeout_s: float, *, is_cut_short: bool
    ) -> Response:
        """Attempt a read. Use an old or partial response only if no other node has a better one."""
        if IS_LINEARIZABLE.get():
            call = replace(_linearizable(call), needs_leader=True)
        url, timeout_s = await self._discovery.choose(timeout_s, needs_leader=call.needs_leader)
        sent_at = self._monotonic()
        response = await self._exchange(url, call, key, timeout_s, is_cut_short=is_cut_short)
        if response.is_leaderless:
            self._endpoints.observe_refusal(url)
        if _may_be_old(response):
            if current := await self._read_elsewhere(call, sent_at, timeout_s):
                return current
            self._endpoints.read_from(url)  # the other nodes may be down
            self.on_old_read(response.leader_contact_s)
        elif self._is_partial(response):
            if complete := await self._read_elsewhere(call, sent_at, timeout_s):
                return complete
            self.on_partial_read(response.warnings)
        return self._checked(url, response)

    def _is_partial(self, response: Response) -> bool:
        """Whether a follower has left out the leader's data, because it cannot forward the read.

        No node forwards the requests of a client that a certificate identifies.
        """
        return self._may_use_certificate and not response.is_leaderless and bool(response.warnings)

    async def _read_elsewhere[T](
        self, call: Call[T], sent_at: float, timeout_s: float
    ) -> Response | None:
        """Repeat a read at a node that has a leader. Return None if none is found in time.

        The repetition is linearizable, so a node without a leader refuses it at little cost.
        """
        now = self._monotonic()
        if now < self._next_search_at:
            return None
        call, attempt_s = _linearizable(call), _SEARCH_ATTEMPT_S + now - sent_at
        needs_leader = call.needs_leader or self._may_use_certificate  # which no node forwards
        # The caller may need the other half of its time to use the old response.
        deadline = (now + sent_at + timeout_s) / 2
        for _ in range(max(self._endpoints.count - 1, _SEARCH_ATTEMPTS_MIN)):
            limit_s = min(attempt_s, deadline - self._monotonic())
            if limit_s <= 0.0:
                break
            url, limit_s = await self._discovery.choose(limit_s, needs_leader=needs_leader)
            try:
                return self._checked(url, await self._exchange(url, call, "", limit_s))
            except errors.ShardCoordinatorError as error:
                if not (proxies.is_transient(error) or isinstance(error, errors.Unauthenticated)):
                    raise
                if isinstance(error, errors.Unassigned):
                    raise  # the shard's present state, and no fault of the node
        self._next_search_at = self._monotonic() + _SEARCH_PAUSE_S
        return None

    async def _exchange[T](
        self, url: str, call: Call[T], key: str, timeout_s: float, *, is_cut_short: bool = False
    ) -> Response:
        """Return a node's response, which may be an error. Raise if there is none."""
        sent_at = self._monotonic()
        for _ in range(_TOKENS_PER_ATTEMPT):
            token = self._token if self._token_file is None else self._token_file.current()
            headers = _headers(call, key, token)
            response = await self._request(url, call, headers, timeout_s, is_cut_short=is_cut_short)
            is_from_node = proxies.is_from_node(response, call.answer)
            if not is_from_node and response.status not in proxies.ACCESS_STATUSES:
                break  # nobody has looked at the token
            if not (self._token_file and self._token_file.should_repeat(token, response.status)):
                break
        if not is_from_node:
            self._endpoints.observe_refusal(url)
            raise _proxy_error(response, url + call.path)
        if _is_success(response):
            self.reached_at = max(self.reached_at, sent_at)
        return response

    def _checked(self, url: str, response: Response) -> Response:
        """Return a successful response or raise its error, and note what it says about the node."""
        if _is_success(response):
            self.quorum_at = max(self.quorum_at, self.answered_at - response.leader_contact_s)
            if response.headers.get("connection") == "close" and not self._may_use_certificate:
                self._endpoints.observe_full(url, self.answered_at)
            return response
        error = error_of(response)
        if isinstance(error, errors.NoLeader) and self._may_use_certificate and self.leader:
            # Followers cannot forward such a client's requests, however slow the direct path is.
            self._endpoints.confirm(self.leader, self._monotonic())
        if error.reason == "too_many_waiters":
            self._endpoints.observe_too_many_polls(self._monotonic())
        if isinstance(error, errors.Unauthenticated):
            self._endpoints.move_on(url)  # this node's token file may be out of date
        if isinstance(error, errors.Unavailable | errors.RateLimited) and not isinstance(
            error, errors.Unassigned
        ):
            self._endpoints.observe_refusal(url)
        raise error

    async def _request[T](
        self,
        url: str,
        call: Call[T],
        headers: dict[str, str],
        timeout_s: float,
        *,
        is_cut_short: bool,
    ) -> Response:
        try:
            response = await self._transport.request(
                call.method,
                url + call.target,
                headers=headers,
                body=call.body,
                timeout_s=timeout_s,
            )
        except TransportFailed as failure:
            if failure.has_timed_out and is_cut_short:
                self._endpoints.observe_short_timeout(url)
            else:
                self._endpoints.observe_failure(url, self._monotonic())
            raise _transport_error(url, failure) from failure
        await self._discovery.accept(url, response, timeout_s)
        self.answered_at = self._monotonic()
        return response


def default_transport(endpoints: Sequence[str], tls: TlsFiles | ssl.SSLContext | None) -> Transport:
    """Return a new transport that reaches these endpoints."""
    if LOCAL not in endpoints:
        return transport_to(endpoints, tls)
    try:
        from shard_coordinator.network.local.local_node import LocalTransport  # noqa: PLC0415 - needs POSIX
    except ModuleNotFoundError as missing:
        if missing.name != "fcntl":
            raise
        raise errors.ShardCoordinatorError(
            f"{LOCAL} is not supported on Windows; use WSL or a container, or name a cluster's URL"
        ) from None
    return LocalTransport()


def _is_success(response: Response) -> bool:
    return response.status in _OK_STATUSES or response.status == NOT_MODIFIED


def _may_be_old(response: Response) -> bool:
    """Whether a node without a leader has answered a read from its own state."""
    return response.is_leaderless and (_is_success(response) or response.status == _NOT_FOUND)


def _is_expected[T](call: Call[T], failure: errors.ShardCoordinatorError) -> bool:
    """Whether the caller handles this refusal by a proxy, so that it is not retried."""
    return (call.is_optional and proxies.was_not_forwarded(failure)) or (
        call.may_be_missing and proxies.may_be_not_found(failure)
    )


def _is_long_poll[T](call: Call[T]) -> bool:
    return any(name == "wait" and value != "0s" for name, value in call.query)


def _linearizable[T](call: Call[T]) -> Call[T]:
    query = tuple(pair for pair in call.query if pair[0] != "consistency")
    return replace(call, query=(*query, ("consistency", "linearizable")))


def _headers[T](call: Call[T], key: str, token: str | None) -> dict[str, str]:
    headers = {"Accept": "application/json"}
    if call.body is not None:
        headers["Content-Type"] = "application/json"
    if token:
        headers["Authorization"] = Secret(f"Bearer {token}")
    if key:
        headers["Idempotency-Key"] = key
    if call.if_match:
        headers["If-Match"] = call.if_match
    if call.prefer:
        headers["Prefer"] = call.prefer
    return headers


def decoded_answer[T](call: Call[T], response: Response) -> T:
    """Decode a response body. Raises `BadAnswer` if it is invalid."""
    try:
        if not response.body or call.answer is type(None):
            return msgspec.convert(None, call.answer)
        return protocol.decoded(response.body, call.answer)
    except msgspec.MsgspecError as error:
        raise errors.BadAnswer(
            f"{call.method} {call.path} returned an invalid response: {error}",
            status=response.status,
            request_id=response.request_id,
        ) from error


def error_of(response: Response) -> errors.ShardCoordinatorError:
    """Convert an error response to an exception."""
    problem = proxies.problem_in(response.body)
    if response.status in proxies.GATEWAY_STATUSES and not problem.reason:
        return _proxy_error(response, "")
    return error_of_problem(problem, response.status, response)


def error_of_problem(
    problem: protocol.Problem, status: int, response: Response
) -> errors.ShardCoordinatorError:
    """Convert a problem to an exception. A successful response can have one for each key."""
    request_id = problem.instance or response.request_id
    detail = problem.detail or problem.title or f"HTTP status {status}"
    if problem.reason == "incarnation_closed":
        return errors.IncarnationClosed(
            detail, cause=problem.cause, status=status, request_id=request_id
        )
    build: Callable[..., errors.ShardCoordinatorError] = errors.class_of(status, problem.reason)
    if build is errors.ShardParked:
        build = partial(errors.ShardParked, cause=problem.cause)
    return build(
        detail,
        reason=problem.reason,
        status=status,
        request_id=request_id,
        retry_after_s=_retry_after_s(problem, response),
        errors=[(field.path, field.message) for field in problem.errors],
    )


def _proxy_error(response: Response, url: str) -> errors.ShardCoordinatorError:
    wait_s = _retry_after_s(protocol.Problem(), response)
    return proxies.error_for(
        response.status, url, request_id=response.request_id, retry_after_s=wait_s
    )


def _retry_after_s(problem: protocol.Problem, response: Response) -> float | None:
    if problem.retry_after_s is not None:
        return problem.retry_after_s
    try:
        return float(response.headers["retry-after"])
    except KeyError, ValueError:
        return None  # missing, or a date, which would depend on the node's clock


def _transport_error(url: str, failure: TransportFailed) -> errors.Unavailable:
    kind = errors.TimedOut if failure.has_timed_out else errors.Unreachable
    error = kind(f"coordinator {url}: {failure}")
    error.__cause__ = failure
    return error


class _Failures:
    """The failed attempts of one request, and the error that describes them best."""

    _reported: errors.ShardCoordinatorError  # set by the first failure

    def __init__(self, *, is_mutation: bool) -> None:
        self.count = 0
        self._is_mutation: Final = is_mutation
        self._is_outcome_unknown = False

    def add(self, failure: errors.ShardCoordinatorError, *, is_late: bool) -> None:
        """Record a failure. A late attempt had only a small rest of the request's time."""
        if not self.count or not _says_less(failure, self._reported, is_late=is_late):
            self._reported = failure
        self._is_outcome_unknown |= self._is_mutation and _may_have_happened(failure)
        self.count += 1

    def final_error(self) -> errors.ShardCoordinatorError:
        """Return the error to raise after the last attempt."""
        failure = self._reported
        if not self._is_outcome_unknown or isinstance(failure, errors.OutcomeUnknown):
            return failure
        return errors.OutcomeUnknown(
            f"the change may or may not have been applied; last error: {failure.detail}",
            reason="outcome_unknown",
            status=failure.status,
            request_id=failure.request_id,
        )


def _says_less(
    failure: errors.ShardCoordinatorError, earlier: errors.ShardCoordinatorError, *, is_late: bool
) -> bool:
    """Whether an earlier error explains the failed request better than its retry's error does."""
    if failure.status is None and proxies.was_not_forwarded(earlier):
        return True  # another endpoint is down
    if isinstance(failure, errors.TimedOut):
        return is_late  # the retry had only the rest of the time
    # Without a quorum, the last retry often goes to one of the stopped nodes.
    return isinstance(failure, errors.Unreachable) and isinstance(earlier, errors.NoLeader)


def _may_have_happened(failure: errors.ShardCoordinatorError) -> bool:
    match failure:
        case errors.OutcomeUnknown():
            return True
        case errors.Unavailable(status=None, __cause__=TransportFailed(was_sent=was_sent)):
            return was_sent
        case errors.Unreachable(status=503, retry_after_s=float()):
            return False  # a node at its connection limit has not read the request
        case errors.Unreachable():
            return not proxies.was_not_forwarded(failure)  # a proxy may have lost the response
        case _:
            return False
