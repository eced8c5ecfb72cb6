"""Takes a request to the owner of its key, and retries while the key starts or moves.

A request whose shard runs here goes to `LocalShards.serve`. Any other goes through
`forwarding.forward` and a link to the owner's `incoming.serve_forwarded`, which calls the same
`serve` there.
"""

import asyncio
import logging
import math
import zlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator.asgi.admission.client_watch import ClientWatch, has_small_body
from shard_coordinator.asgi.admission.turn_queue import refuse, runs_without_client
from shard_coordinator.asgi.base.messages import App, Receive, Scope, Send, prepend
from shard_coordinator.asgi.base.record import is_long_poll, needs_slot, record_of
from shard_coordinator.asgi.base.responses import UNAVAILABLE, respond
from shard_coordinator.asgi.base.slot_requests import SlotRequest
from shard_coordinator.asgi.forwarding import (
    OwnerError,
    OwnerLostError,
    forward,
    lost_names,
    portable_scope,
    unsent_state,
)
from shard_coordinator.asgi.keys import ClientLeftError
from shard_coordinator.asgi.servers.body_limit import SENDER_LIMIT, limit_setter
from shard_coordinator.asgi.sessions.ids import SessionId
from shard_coordinator.asgi.sessions.placement import Destination, Forward
from shard_coordinator.asgi.worker.worker import Worker
from shard_coordinator.link.channels import Link
from shard_coordinator.network import proxies
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.switchboard import wait_for_shard

_log: Final = logging.getLogger("shard_coordinator.asgi")

REQUESTS_WAITING_MAX: Final = 10_000
_REPORTED_NAMES_MAX: Final = 1000
_ATTEMPT_S: Final = 1.0  # how often a waiting request checks for an outage
_RETRY_S: Final = 0.02
_RETRY_MAX_S: Final = 0.25
_LOG_INTERVAL_S: Final = 1.0
TEST_ADVICE: Final = (
    "Test ShardMiddleware inside `with TestClient(app) as client:`, and use the pytest fixture"
    " `shard_node` or `shard_coordinator.testing.private_node()`, which start a coordinator."
)
INVALID_KEY: Final = "The shard key must be 1 to 256 bytes long, without control characters."


class Delivery:
    """Runs or forwards the keyed requests that this worker's server receives."""

    def __init__(self, app: App, timeout_s: float, *, is_in_litestar: bool) -> None:
        """In Litestar, the owner runs the router and the outer layers again.

        `app` is the application inside the middleware. It runs the requests that stay in this
        worker, which have already passed the outer layers. Requests from other workers have not,
        and enter at `Worker.app` instead.
        """
        self._app: Final = app
        self._timeout_s: Final = timeout_s
        self._is_in_litestar: Final = is_in_litestar
        self._reported_names: Final[set[str]] = set()  # of values that were not forwarded
        self._waiting = 0
        self._looked_up: Final[set[str]] = set()
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)

    async def deliver(
        self, worker: Worker, key: str | SessionId, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Run the request here, or forward it, or respond with an error."""
        shards, client = worker.shards, ClientWatch(scope, receive)
        shards.turns.has_new_request = True
        try:
            if is_long_poll(scope):
                client.start()  # a stop cancels a poll's `receive`, and may then let it go on
            elif shards.slots is not None and needs_slot(scope):
                await _prepare_for_slot(key, scope, client)
                if client.has_left:
                    await refuse(self._app, scope, send)
                    return
            if isinstance(key, str) and worker.executor is not None:
                shard = worker.executor.owned(key)
                if shard is not None and await shards.admit(shard, scope, client):
                    worker.counts.local += 1
                    await shards.serve(shard, self._app, scope, client.receive, send)
                    return
            await self._route(worker, key, scope, client, send)
        finally:
            client.close()

    async def _route(
        self, worker: Worker, key: str | SessionId, scope: Scope, client: ClientWatch, send: Send
    ) -> None:
        """Deliver a request that cannot run here at present."""
        receive = client.receive
        portable = self._scope_for_owner(scope, worker.lifespan)
        first = None
        if has_small_body(scope):  # it goes with the request, which saves a round trip
            first = await client.receive_small_body()
        elif runs_without_client(scope):
            await client.keep_body()  # it may wait for its key here, or for a turn in the owner
        set_limit = limit_setter(scope, receive, send) if SENDER_LIMIT in portable else None
        forward_on_link = partial(
            forward,
            scope=portable,
            client=client,
            send=send,
            first=first,
            relays=worker.relays,
            set_limit=set_limit,
        )
        try:
            # Most requests need none of the lookups, retries and deadlines of `_retry`.
            if isinstance(key, str) and (link := worker.link_to_owner(key)) is not None:
                try:
                    await forward_on_link(link, key)
                except errors.Misdirected:
                    pass  # the application never saw it
                else:
                    worker.counts.forwarded += 1
                    return
            _check_test_has_coordinator(worker, scope)
            destination = await self._retry(worker, key, scope, forward_on_link, client)
        except ClientLeftError:
            await refuse(self._app, scope, send)
            return
        except (OwnerError, OwnerLostError) as error:
            worker.counts.forwarded += 1
            await self._report_failed_owner(worker, scope, send, error)
            return
        except errors.ShardCoordinatorError as error:
            # The details name internal addresses, so only the log gets them.
            self.warn("request_not_served shard=%r error=%s", key, error)
            cause, status, text = self._response_for(worker, key, error)
            worker.counts.errors[cause] += 1
            await respond(self._app, scope, send, status, text)
            return
        if destination is Destination.FORWARDED:
            worker.counts.forwarded += 1
            return
        worker.counts.local += 1
        receive = prepend(client.replay(first), receive)
        if isinstance(destination, Shard):
            await worker.shards.serve(destination, self._app, scope, receive, send)
        else:
            await worker.shards.wait_for_turn(scope, client)
            await worker.sessions.requests.serve(self._app, scope, receive, send)

    async def _report_failed_owner(
        self, worker: Worker, scope: Scope, send: Send, error: OwnerError | OwnerLostError
    ) -> None:
        if isinstance(error, OwnerError):
            if error.original is None:
                raise error
            raise error.original from error
        self.warn("request_interrupted_by_lost_owner path=%r error=%s", scope["path"], error)
        worker.counts.errors["owner_lost"] += 1
        if worker.executor is not None:
            worker.executor.count_interruption()
        if error.has_response:
            raise error
        text = "The worker was lost. It may have processed the request."
        await respond(self._app, scope, send, 502, text)

    async def _retry(
        self,
        worker: Worker,
        key: str | SessionId,
        scope: Scope,
        forward_on_link: Callable[[Link, str], Awaitable[None]],
        client: ClientWatch,
    ) -> Shard | Destination:
        """Forward the request, or return its shard (for a session, `HERE`) once it can run here."""
        if isinstance(key, str) and not is_valid_key(key):
            raise errors.Invalid(INVALID_KEY)
        began_at, forwarded_s, delay_s = lease_now_s(), 0.0, _RETRY_S
        slot_request = record_of(scope).slot_request
        arrived_at = began_at if slot_request is None else slot_request.arrived_at
        ends_at = arrived_at + self._timeout_s

        async def forward_to_address(address: str, key: str) -> None:
            nonlocal forwarded_s
            link = await worker.peers.link(address, worker.name)
            sent_at = lease_now_s()
            try:
                await forward_on_link(link, key)
            finally:
                forwarded_s = lease_now_s() - sent_at

        try:
            while True:
                try:
                    if isinstance(key, SessionId):
                        return await worker.sessions.deliver(key, forward_to_address)
                    return await self._attempt(worker, key, scope, forward_to_address, client)
                except errors.ShardCoordinatorError as error:
                    if not proxies.is_transient(error):
                        raise
                    if isinstance(error, errors.RateLimited) and not proxies.is_proxy_error(error):
                        if not _expects_room(worker, error):
                            raise
                        delay_s = _RETRY_MAX_S
                    if lease_now_s() >= ends_at or self._is_full or _is_futile(worker, key):
                        raise
                await self._wait(worker, key, delay_s)
                delay_s = min(delay_s * 2, _RETRY_MAX_S)
        finally:
            worker.counts.wait_s += max(0.0, lease_now_s() - began_at - forwarded_s)

    @property
    def _is_full(self) -> bool:
        return self._waiting >= REQUESTS_WAITING_MAX

    async def _wait(self, worker: Worker, key: str | SessionId, delay_s: float) -> None:
        self._waiting += 1
        try:
            if isinstance(key, SessionId):
                await asyncio.sleep(delay_s)
            else:
                await wait_for_shard(worker.executor, worker.router, key, delay_s)
        finally:
            self._waiting -= 1

    def _response_for(
        self, worker: Worker, key: str | SessionId, error: errors.ShardCoordinatorError
    ) -> tuple[str, int, str]:
        """Return the cause that operators see, and the client's status and text."""
        if isinstance(error, errors.Invalid):
            return "invalid_key", 400, INVALID_KEY
        if error.reason == "shard_not_found":
            return "not_found", 404, "The shard does not exist."
        if isinstance(error, errors.ShardParked):
            return "parked", 503, "The shard is parked."
        if self._is_full or isinstance(error, errors.RateLimited):
            cause = "overloaded"
        elif worker.peers.health.is_failing(_owner_address(worker, key)):
            cause = "unreachable"
        else:
            cause = "outage" if worker.is_in_outage else "timeout"
        return cause, 503, UNAVAILABLE

    async def _attempt(
        self,
        worker: Worker,
        key: str,
        scope: Scope,
        forward_to_address: Forward,
        client: ClientWatch,
    ) -> Shard | Destination:
        """Return the shard if it runs here. Otherwise forward the request, and return `FORWARDED`.

        Raises `Unavailable` if the shard runs nowhere yet, so that `_retry` can try again.
        """
        if client.has_left and (record_of(scope).slot_request or not runs_without_client(scope)):
            raise ClientLeftError
        if worker.router.is_parked(key):
            worker.shards.unknown.record_parked(key)
            raise errors.ShardParked("the shard is parked")
        if worker.switchboard is None:
            raise errors.Unreachable("this worker is not a member of its namespace")
        if worker.router.owner(key) is None and worker.switchboard.find(key) is None:
            # One lookup puts the owner into the table for all the requests that wait for it.
            if key in self._looked_up:
                raise errors.Unassigned("the shard has no owner")
            self._looked_up.add(key)
            asyncio.get_running_loop().call_later(_RETRY_S, self._looked_up.discard, key)
        # Even during an outage one attempt is made: the owner may still have its lease.
        wait_s = 0.0 if worker.is_in_outage else min(_ATTEMPT_S, self._timeout_s)
        # `call` finds the owner, and returns the result of one function: the shard from `here`, or
        # None from `there` once another worker has sent the whole response.
        shard = await worker.switchboard.call(
            key,
            here=_return_shard,
            there=lambda owner: forward_to_address(owner.address, key),
            timeout_s=wait_s,
        )
        if shard is None:
            return Destination.FORWARDED
        if not await worker.shards.admit(shard, scope, client):
            raise errors.Unassigned("the shard stopped before the request could begin")
        return shard

    def _scope_for_owner(self, scope: Scope, lifespan: Scope) -> Scope:
        portable = portable_scope(scope, lifespan)
        if self._is_in_litestar:
            portable["path"] = record_of(scope).server_path
            record_of(scope).unsent_state = list(unsent_state(scope, portable, lifespan))
        elif lost := lost_names(scope, portable, lifespan):
            self._report_lost(lost)
        return portable

    def check_forwarded_state(self, scope: Scope) -> None:
        """In the owner, log the unsent names that Litestar's outer layers have not set again."""
        if names := record_of(scope).unsent_state:
            self._report_lost(set(names).difference(scope["state"]))

    def _report_lost(self, names: set[str]) -> None:
        lost = names - self._reported_names
        if lost and len(self._reported_names) < _REPORTED_NAMES_MAX:
            self._reported_names.update(lost)
            _log.warning(
                "scope_values_not_forwarded names=%s hint=%s",
                ",".join(sorted(lost)),
                "add ShardMiddleware after the middleware that sets them",
            )

    def warn(self, template: str, *values: object) -> None:
        """Log a problem with a request, unless another of its kind was just logged."""
        if self._log_throttle.allows(lease_now_s(), template):
            _log.warning(template, *values)


def is_test_client(scope: Scope) -> bool:
    """Whether the request is from Starlette's or Litestar's `TestClient`."""
    return tuple(scope.get("client") or ()) == ("testclient", 50000)


async def _prepare_for_slot(key: str | SessionId, scope: Scope, client: ClientWatch) -> None:
    """Let the request wait for a slot, which it should not hold while a small body arrives."""
    if has_small_body(scope):
        await client.keep_body()
    record = record_of(scope)
    record.slot_request = SlotRequest(lease_now_s(), client)
    if isinstance(key, SessionId):
        record.session = zlib.crc32(key.value)


def _check_test_has_coordinator(worker: Worker, scope: Scope) -> None:
    if is_test_client(scope) and worker.has_no_coordinator:
        raise RuntimeError(f"{worker.router.last_error}. {TEST_ADVICE}")


async def _return_shard(shard: Shard) -> Shard:
    """The application runs outside the retry loop, which must not catch its exceptions."""
    return shard


def _expects_room(worker: Worker, error: errors.RateLimited) -> bool:
    """Whether the namespace is full only until other shards end."""
    is_brief = (error.retry_after_s or math.inf) <= _ATTEMPT_S
    return error.reason == "quota_exceeded" and (is_brief or worker.shards.unknown.can_make_room)


def _owner_address(worker: Worker, key: str | SessionId) -> str:
    if isinstance(key, SessionId):
        return worker.sessions.find(key) or ""
    owner = worker.router.owner(key)
    return "" if owner is None else owner.address


def _is_futile(worker: Worker, key: str | SessionId) -> bool:
    """Whether waiting cannot help, because the shard can get no other owner."""
    address = _owner_address(worker, key)
    if worker.is_blamed_for_links and worker.peers.health.is_failing(address):
        return True  # the client's next attempt will reach a worker that is ready
    if worker.peers.health.is_silent(address):
        return False  # its owner may only be busy
    # A successor may be waiting for this process to exit, as with `--reload`.
    return worker.is_in_outage or worker.has_no_successor
