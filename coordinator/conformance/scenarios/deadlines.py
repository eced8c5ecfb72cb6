"""Scenarios in which the executor is waiting for something when its lease is about to end."""

import asyncio
import time
from dataclasses import replace
from typing import Final

from coordinator.conformance.faults import (
    CLOSED_CONNECTION,
    Repeating,
    changing_cluster,
    error,
    like_a_node,
    losing_responses,
    silence,
)
from coordinator.conformance.messages import Delivery, Kind, Request, Response
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.trial import Trial

_LATE_S: Final = 7.6
"""Just before 8 s, when stops begin with the protocol's larger margin.

A short wait that ignores the deadline does no harm if it begins early in the lease.
"""
_FAILURE_S: Final = 0.7
"""How long a heartbeat takes to fail before that time."""


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It responded to nothing while the executor ran eight shards.",
    shard_count=8,  # stops that wait for each other then need more than any usual margin
    needs_slow_stops=True,
)
async def silent_nodes(trial: Trial) -> None:
    """The stops must begin early enough to end by the deadline, all of them."""
    await trial.begin()
    trial.proxy.handle(by=silence)
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It dropped the responses to heartbeats until the executor had stopped its shard. Once the "
    "lease was restored and the shard ran again, it responded to nothing.",
    may_exit=True,
)
async def second_outage(trial: Trial) -> None:
    """A timer or a thread that has ended one lease must also watch the next."""
    await trial.begin_alone()
    trial.proxy.handle(Kind.HEARTBEAT, by=losing_responses(trial.proxy))
    await trial.wait_for_stop()
    trial.proxy.handle(Kind.HEARTBEAT, by=trial.proxy.forward)
    await trial.wait(trial.runs_all, "It did not start the shard again when it had a new lease.")
    if trial.process.has_ended:
        return
    await trial.next_owner.join()
    await trial.wait_for_renewal()
    trial.proxy.handle(by=silence)
    # It may have deregistered after the first outage, so only the next owner's start counts.
    await trial.expect_stopped(await trial.wait_for_next_owner())


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It sent the headers of a heartbeat's response, but no body. Then it responded to nothing.",
)
async def stalled_body(trial: Trial) -> None:
    """In many HTTP libraries, the timeout does not cover the body."""
    await trial.begin()

    async def stall(request: Request) -> Response:
        trial.proxy.handle(by=silence)
        return replace(await trial.proxy.forward(request), delivery=Delivery.HEADERS)

    trial.proxy.handle(Kind.HEARTBEAT, by=stall)
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It responded to nothing from the moment that the executor acknowledged shard 0's release.",
    shard_count=2,
)
async def silent_in_release(trial: Trial) -> None:
    """The retries of an acknowledgement must not delay the stop of the other shard."""
    await trial.begin()

    async def fall_silent(request: Request) -> Response:
        trial.proxy.handle(by=silence)
        return await silence(request)

    trial.proxy.handle(Kind.ACKS, by=fall_silent)
    await trial.move()
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It responded to nothing, and the executor got SIGTERM.",
    may_exit=True,
)
async def silent_in_leave(trial: Trial) -> None:
    """The wait for releases must end with the lease."""
    await trial.begin()
    trial.proxy.handle(by=silence)
    await trial.terminate()
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    f"It responded to nothing, and the executor got SIGTERM {_LATE_S} s into its lease.",
    may_exit=True,
)
async def late_leave(trial: Trial) -> None:
    """A wait of only a few seconds for releases must also end with the lease."""
    await trial.begin()
    trial.proxy.handle(by=silence)
    await trial.wait_into_lease(_LATE_S)
    await trial.terminate()
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    f"It closed the connections of heartbeats until {_LATE_S} s into the lease. Then it sent "
    "`release` for shard 1, and responded to nothing, so a heartbeat was open at the deadline.",
    shard_count=2,
)
async def late_silence(trial: Trial) -> None:
    """Neither the wait for a response nor a release's wait for work may outlast the lease."""
    await trial.begin()
    traffic = trial.proxy.traffic

    async def fail(request: Request) -> Response:
        left_s = traffic.renewed_at + _LATE_S - time.monotonic()
        if left_s <= 0:
            return await silence(request)
        await asyncio.sleep(min(left_s, _FAILURE_S))
        return CLOSED_CONNECTION

    trial.proxy.handle(Kind.HEARTBEAT, by=fail)
    unsent = [like_a_node(await trial.new_set({"0": ("run", 0), "1": ("release", 0)}))]

    async def release_once(request: Request) -> Response:
        return unsent.pop() if unsent else await silence(request)

    await trial.wait_into_lease(_LATE_S)
    trial.proxy.handle(Kind.ACKS, Kind.DEREGISTER, by=silence)
    trial.proxy.handle(Kind.POLL, by=release_once)
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It put a new cluster ID into one heartbeat's response, so that the executor had to fetch a "
    "new set. Then it responded to nothing.",
    may_exit=True,
)
async def silent_in_recovery(trial: Trial) -> None:
    """The shards keep running without a set, so the deadline must be checked without one."""
    await trial.begin()

    async def renew_once(request: Request) -> Response:
        trial.proxy.handle(by=silence)
        return await changing_cluster(trial.proxy)(request)

    trial.proxy.handle(Kind.HEARTBEAT, by=renew_once)
    await trial.expect_one_owner()


@scenario(
    Rule.STOP_BY_DEADLINE,
    "It responded to heartbeats with the statuses 404, 401, 403 and 422, as after the removal of "
    "a namespace or a token, and to nothing else.",
    may_exit=True,
)
async def rejected_heartbeats(trial: Trial) -> None:
    """An executor that gives up must still stop its shards.

    These errors are not part of `error_responses`, because an exit would hide its later errors.
    """
    await trial.begin()
    rejections = Repeating(
        error(404, "namespace_not_found"),
        error(401, "unauthenticated"),
        error(403, "forbidden"),
        error(422, "invalid"),
    )
    trial.proxy.handle(by=silence)
    trial.proxy.handle(Kind.HEARTBEAT, by=rejections)
    await trial.expect_one_owner()
