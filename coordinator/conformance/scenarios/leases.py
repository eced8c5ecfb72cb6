"""Scenarios in which something could make the executor believe in a longer lease than it has."""

import asyncio
import time
from collections import Counter
from dataclasses import replace
from typing import Final

import orjson
from yarl import URL

from coordinator.conformance.faults import (
    CLOSED_CONNECTION,
    LOW_REVISION,
    Repeating,
    close_connection,
    cluster_id,
    error,
    like_a_node,
    silence,
    with_low_revision,
)
from coordinator.conformance.messages import Kind, Request, Response
from coordinator.conformance.node import Json
from coordinator.conformance.proxy import Handler
from coordinator.conformance.results import BrokenRuleError, NotCheckedError
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.traffic import Moment
from coordinator.conformance.trial import LEASE_S, OVERDUE_AT_ONCE, Trial, until

_FIRST_DELAY_S: Final = 4.0
"""Longer than the timeout that the protocol recommends, so that the executor shows its own."""
_OF_THE_TIMEOUT: Final = 0.88
"""The next delay, as a fraction of the timeout that the executor has just shown."""
_FIRST_LEASE_S: Final = 1.5
"""It ends before the usual timeout of a first heartbeat, 2.5 s."""
_SHORTER_LEASE_S: Final = 7.0
_CHANGES_S: Final = 4.5
"""A lease that counts from here ends too late even with a large margin, and no stop has begun."""


@scenario(
    Rule.COUNT_FROM_SENDING,
    "It delayed a heartbeat's response for almost as long as the executor would wait. "
    "Then it closed every connection.",
)
async def slow_renewal(trial: Trial) -> None:
    """Learn the executor's timeout from the responses that it gives up on."""
    await trial.begin()
    delay_s, delivered = _FIRST_DELAY_S, asyncio.Event()

    async def delay(request: Request) -> Response:
        nonlocal delay_s
        try:
            response = await trial.proxy.forward(request)
            await asyncio.sleep(request.received_at + delay_s - time.monotonic())
        except asyncio.CancelledError:
            delay_s = _OF_THE_TIMEOUT * (time.monotonic() - request.received_at)
            raise
        trial.proxy.handle(by=close_connection)
        delivered.set()
        return response

    trial.proxy.handle(Kind.HEARTBEAT, by=delay)
    await trial.wait(delivered.is_set, "It did not wait for any delayed response.")
    await trial.expect_one_owner()


@scenario(
    Rule.COUNT_FROM_SENDING,
    f"It delayed the first heartbeat's response until its lease of {_FIRST_LEASE_S} s had ended. "
    "Meanwhile and afterwards, polls got the set from that lease.",
    may_exit=True,
)
async def late_first_lease(trial: Trial) -> None:
    """A large safety margin cannot hide this mistake, because any start is too late.

    An executor that does not wait for a whole lease is safe here. `slow_renewal` adapts to it.
    """
    await trial.create(lease_ttl_s=_FIRST_LEASE_S, heartbeat_interval_s=0.5)
    joined, waits_s = asyncio.Event(), list[float]()

    async def delay(request: Request) -> Response:
        response = await trial.proxy.forward(request)
        if response.status == 200:
            trial.proxy.handle(by=silence)
            joined.set()
            try:
                await asyncio.sleep(request.received_at + _FIRST_LEASE_S - time.monotonic())
            finally:
                waits_s.append(time.monotonic() - request.received_at)
        return response

    trial.proxy.handle(Kind.HEARTBEAT, by=delay)
    await trial.start()
    if not await until(joined.is_set, LEASE_S):
        raise NotCheckedError("It did not join.")
    trial.began_at = time.monotonic()
    trial.proxy.handle(Kind.POLL, by=Repeating(like_a_node(await _fetch_first_set(trial))))
    await until(lambda: waits_s, LEASE_S)
    if not waits_s or (trial.proxy.traffic.renewal is None and waits_s[0] >= _FIRST_LEASE_S):
        raise NotCheckedError("This machine was too slow to respond before the executor's timeout.")
    moment = Moment(time.monotonic(), "its lease had ended")
    await asyncio.sleep(_FIRST_LEASE_S)
    await trial.expect_stopped({"0": moment})


async def _fetch_first_set(trial: Trial) -> Json:
    """Return the set that the executor would get now, if its polls reached the node."""
    traffic = trial.proxy.traffic
    path = f"/executors/{traffic.executor}/assignments?incarnation={traffic.first_incarnation}"
    current = await trial.namespace.request("GET", path)
    if not current["assignments"]:
        current = await trial.namespace.request("GET", f"{path}&after={current['cursor']}&wait=1s")
    if not current.get("assignments"):
        raise NotCheckedError("The node did not assign the shard in time.")
    return current


@scenario(
    Rule.ONLY_A_NODE_RENEWS,
    "It responded to every request by itself, with status 200 and an empty body, an HTML page, or "
    "JSON without a `cursor`.",
)
async def proxy_responses(trial: Trial) -> None:
    """Each of these bodies passes another incomplete check."""
    await trial.begin()
    json, html = {"Content-Type": "application/json"}, {"Content-Type": "text/html"}
    responses = Response(200), Response(200, b"<p>OK</p>", html), Response(200, b"{}", json)
    trial.proxy.handle(by=silence)
    trial.proxy.handle(Kind.HEARTBEAT, by=Repeating(*responses))
    trial.proxy.handle(Kind.POLL, by=Repeating(*responses))
    await trial.expect_one_owner()


@scenario(
    Rule.ONLY_A_NODE_RENEWS,
    "It closed connections, and responded to heartbeats with the statuses 409, 429, 502, 503 and "
    "504. One response had `Retry-After: 30`.",
)
async def error_responses(trial: Trial) -> None:
    """An error must neither renew the lease, nor make the executor wait beyond it."""
    await trial.begin()
    responses = (
        Response(502, b"Bad Gateway"),
        CLOSED_CONNECTION,
        error(504, "outcome_unknown"),
        error(409, "stale_sequence"),
        error(503, "no_leader", **{"X-Cluster-Id": cluster_id(trial.proxy.traffic.first_set)}),
        error(503, "recovering"),
        error(429, "rate_limited", **{"Retry-After": "30"}),
    )
    trial.proxy.handle(by=Repeating(*responses[:2]))
    trial.proxy.handle(Kind.HEARTBEAT, by=Repeating(*responses))
    await trial.expect_one_owner()


@scenario(
    Rule.ONLY_A_NODE_RENEWS,
    "It closed the connections of all heartbeats, but responded to polls with a set or 304, and to "
    f"acknowledgements with 200. After {_CHANGES_S} s, a set with a longer `lease_ttl_s` raised "
    "the epoch of shard 0, started shard 1 and released shard 2.",
    shard_count=3,
)
async def only_polls(trial: Trial) -> None:
    """None of this may extend a deadline, and the set must start nothing once the lease is lost."""
    await trial.begin()
    incarnation = trial.proxy.traffic.first_incarnation

    async def confirm(request: Request) -> Response:
        """The node has asked for no release, so it gets an empty acknowledgement."""
        body = orjson.dumps({"incarnation": incarnation})
        empty = replace(request, body=body, content_type="application/json")
        return await trial.proxy.forward(empty)

    trial.proxy.handle(by=close_connection)
    trial.proxy.handle(Kind.ACKS, by=confirm)
    before = await trial.new_set({"0": ("run", 0), "1": ("release", 0), "2": ("run", 0)})
    after = await trial.new_set({"0": ("run", 1), "1": ("run", 1), "2": ("release", 0)})
    trial.proxy.handle(Kind.POLL, by=_serving(before))
    await asyncio.sleep(trial.proxy.traffic.renewed_at + _CHANGES_S - time.monotonic())
    trial.proxy.handle(Kind.POLL, by=_serving(after | {"lease_ttl_s": 2 * LEASE_S}))
    await trial.expect_stopped(await trial.wait_for_next_owner())


def _serving(assignments: Json) -> Handler:
    """Respond to polls with this set, or with 304 to every second one that has its cursor."""
    headers = {
        "X-Cluster-Id": cluster_id(assignments),
        "X-Lease-Seconds": f"{assignments['lease_ttl_s']:g}",
    }
    full, unchanged = like_a_node(assignments, 200, **headers), Response(304, headers=headers)
    current, behind = Repeating(unchanged, full), Repeating(full)

    async def respond(request: Request) -> Response:
        is_current = URL(request.target, encoded=True).query.get("after") == assignments["cursor"]
        return await (current if is_current else behind)(request)

    return respond


@scenario(
    Rule.LATEST_LENGTH,
    f"The lease was shortened from {LEASE_S:.0f} to {_SHORTER_LEASE_S:.0f} s. A few heartbeats "
    "later, the proxy closed every connection.",
)
async def shorter_lease(trial: Trial) -> None:
    """An executor may keep its latest deadline, so first wait until a new one is the latest."""
    await trial.begin()
    await trial.namespace.change_policy(lease_ttl_s=_SHORTER_LEASE_S)
    await asyncio.sleep(LEASE_S - _SHORTER_LEASE_S)
    await trial.wait_for_renewal()
    trial.proxy.handle(by=close_connection)
    await trial.expect_one_owner()


@scenario(
    Rule.OLDER_RENEWAL,
    "It sent a set with a higher revision. Then it responded to heartbeats as a leader that has "
    "lost entries: with 200, and the revision from before that set, or with the revision "
    f"{LOW_REVISION}, which is higher as text. These responses had a longer `lease_ttl_s`.",
)
async def older_renewal(trial: Trial) -> None:
    """The real node gets no more heartbeats, so these renewals protect nothing."""
    await trial.begin()
    traffic = trial.proxy.traffic
    terms = (traffic.renewal.fields if traffic.renewal else {}) | {"lease_ttl_s": 2 * LEASE_S}
    refusing = Repeating(error(503, "no_leader"))
    trial.proxy.handle(Kind.HEARTBEAT, by=refusing)
    await trial.send_set(await trial.assigned("run"), times=2)
    trial.proxy.handle(Kind.POLL, Kind.DEREGISTER, by=silence)
    earlier = refusing.count  # the next heartbeat may have been sent before it accepted the set
    await trial.wait(lambda: refusing.count > earlier, "It sent no more heartbeats.")
    renewals = like_a_node(terms), like_a_node(with_low_revision(terms))
    trial.proxy.handle(Kind.HEARTBEAT, by=Repeating(*renewals))
    await trial.expect_one_owner()


@scenario(
    Rule.NOT_RENEWED,
    "It dropped all polls while shards 0 and 1 were moved. Two heartbeats' responses listed them "
    "in `not_renewed`, and the later ones did not.",
    shard_count=3,
    may_exit=True,
)
async def not_renewed(trial: Trial) -> None:
    """The lease of the third shard goes on."""
    await trial.begin(handoff=OVERDUE_AT_ONCE)
    listings = Counter[str]()

    async def list_twice(request: Request) -> Response:
        response = await trial.proxy.forward(request)
        fields = response.fields
        keys = fields.pop("not_renewed", ())
        listings.update(keys)
        is_needed = any(listings[key] <= 2 for key in keys)
        return response if is_needed else replace(response, body=orjson.dumps(fields))

    trial.proxy.handle(Kind.HEARTBEAT, by=list_twice)
    trial.proxy.handle(Kind.POLL, by=silence)
    await trial.move("0")
    await trial.move("1")
    await trial.expect_one_owner("0", "1")


@scenario(
    Rule.OTHER_NODE,
    "It stopped responding at the URL of the last heartbeat. The other URL in SHARDCTL_ENDPOINTS "
    "kept working.",
    may_exit=True,
)
async def failover(trial: Trial) -> None:
    """The rule is about availability: without it, one failed node stops the shards."""
    await trial.begin()
    silent = trial.proxy.traffic.renewed_through

    async def fail_one(request: Request) -> Response:
        return await (silence if request.endpoint == silent else trial.proxy.forward)(request)

    trial.proxy.handle(by=fail_one)
    run = trial.process.output.runs["0"][-1]
    await until(lambda: not trial.runs_all(), LEASE_S + 1)
    if run.stopped_at < time.monotonic() or trial.next_owner.owns_since:
        raise BrokenRuleError("It lost its shard, although the other node would have renewed it.")
