"""Scenarios in which the executor gives up its shards itself, or another process takes its name."""

import asyncio
import math
import signal
import time
from typing import Final

from coordinator.conformance.faults import silence
from coordinator.conformance.messages import Kind, Request, Response
from coordinator.conformance.proxy import Proxy
from coordinator.conformance.results import BrokenRuleError, NotCheckedError
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.traffic import Moment
from coordinator.conformance.trial import (
    LEASE_S,
    OVERDUE_AT_ONCE,
    PATIENCE_S,
    Trial,
    until,
)

_SLOW_RESPONSE_S: Final = 0.5
_BEGIN_START_S: Final = 0.15
"""An executor that applies its sets on a timer would otherwise see only the release."""
_STOP_S: Final = 0.5
"""The recommended stop time."""
_STALL_MAX_S: Final = _STOP_S / 2
"""After a longer stall, a set may miss the stop."""


def _respond_slowly(trial: Trial) -> None:
    """Make it visible if an executor frees a shard, and stops it only after the response."""

    async def delay(request: Request) -> Response:
        response = await trial.proxy.forward(request)
        await asyncio.sleep(_SLOW_RESPONSE_S)
        return response

    trial.proxy.handle(Kind.ACKS, Kind.DEREGISTER, by=delay)


@scenario(
    Rule.ACKNOWLEDGE_AFTER_STOP,
    "It forwarded everything while three shards were moved. The next set arrived during the "
    "first stop, and repeated that shard's `release`.",
    shard_count=3,
    needs_slow_stops=True,
)
async def release(trial: Trial) -> None:
    """A shard that is stopping must not be taken for one that is not running.

    The first set is held until the next one exists, because the moves may take longer than a stop.
    """
    await trial.begin()
    _respond_slowly(trial)
    is_held, are_all_moved = asyncio.Event(), asyncio.Event()

    async def hold_release(request: Request) -> Response:
        response = await trial.proxy.forward(request)
        if any(entry["state"] == "release" for entry in response.fields.get("assignments", ())):
            is_held.set()
            await are_all_moved.wait()
        return response

    trial.proxy.handle(Kind.POLL, by=hold_release)
    await trial.move("0")
    await trial.wait(is_held.is_set, "It did not poll.")
    await trial.move("1")
    await trial.move("2")
    are_all_moved.set()
    set_sent_at = time.monotonic()
    moved = trial.next_owner.owns_since
    if not await until(lambda: len(moved) == len(trial.keys), PATIENCE_S):
        raise BrokenRuleError(
            f"It did not acknowledge `released` for each shard and epoch within {PATIENCE_S:.0f} s."
        )
    await trial.expect_one_owner()
    # A stall can delay the second set beyond the stop, or make an early acknowledgement seem to
    # come with the `stop` line. It hides nothing if enough of the stop was left after that set.
    stopped_at = trial.process.output.runs["0"][-1].stopped_at
    left_s = stopped_at - trial.proxy.traffic.asked_to_release_at.get("1", math.inf)
    trial.require_no_stall(set_sent_at, stopped_at, max(_STALL_MAX_S, left_s - _STOP_S))


@scenario(
    Rule.ACKNOWLEDGE_AFTER_STOP,
    "It held all polls until a heartbeat's response had listed the shard in `not_renewed`. The "
    "`release` then arrived while the shard was stopping.",
    needs_slow_stops=True,
    may_exit=True,
)
async def release_in_stop(trial: Trial) -> None:
    """The acknowledgement must also wait for a stop that began for another reason."""
    await trial.begin(handoff=OVERDUE_AT_ONCE)
    _respond_slowly(trial)
    trial.proxy.handle(Kind.POLL, by=silence)
    await trial.move()
    traffic = trial.proxy.traffic
    await trial.wait(
        lambda: traffic.renewal and traffic.renewal.fields.get("not_renewed"),
        "It sent no more heartbeats.",
    )
    trial.proxy.handle(Kind.POLL, by=trial.proxy.forward)
    await trial.expect_one_owner()


@scenario(
    Rule.ACKNOWLEDGE_AFTER_STOP,
    "It forwarded everything. The shard was moved just after the executor had got it, so the "
    "`release` arrived during its start.",
)
async def release_in_start(trial: Trial) -> None:
    """A start that is under way must end, or be cancelled, before the acknowledgement.

    The first set is held until the release exists, because the move may take longer than a start.
    """
    await trial.create()
    _respond_slowly(trial)
    held, is_moved = list[Response](), asyncio.Event()

    async def hold_first_set(request: Request) -> Response:
        if trial.proxy.traffic.first_set:
            await asyncio.sleep(_BEGIN_START_S)
            return await trial.proxy.forward(request)
        if not held:
            response = await trial.proxy.forward(request)
            if not response.fields.get("assignments"):
                return response
            held.append(response)
        await is_moved.wait()
        return held[0]

    trial.proxy.handle(Kind.POLL, by=hold_first_set)
    await trial.start()
    await trial.wait(lambda: held, "It fetched no assignments.")
    await trial.next_owner.join()
    await trial.move()
    is_moved.set()
    trial.began_at = time.monotonic()
    await trial.expect_one_owner()


@scenario(
    Rule.ACKNOWLEDGE_AFTER_STOP,
    "It sent `release` with a higher epoch than that of the running shard, as if the executor had "
    "missed the set that raised it.",
    needs_slow_stops=True,
)
async def release_of_new_epoch(trial: Trial) -> None:
    """A shard that runs under a lower epoch must not be taken for one that is not running."""
    await trial.begin()
    _respond_slowly(trial)
    await trial.send_set(await trial.assigned("release", epochs_later=1))
    acknowledged = trial.proxy.traffic.acknowledged
    await trial.wait(lambda: "0" in acknowledged, "It did not acknowledge the release.")
    if "0" in acknowledged:
        await trial.expect_stopped({"0": acknowledged["0"]})


@scenario(
    Rule.DEREGISTER_AFTER_STOPS,
    "It dropped all polls, so that the executor had to stop its shards by itself after SIGTERM.",
    shard_count=2,
    needs_slow_stops=True,
    may_exit=True,
)
async def leave(trial: Trial) -> None:
    """An executor that waits for its releases without a limit gets them in the end."""
    await trial.begin()
    _respond_slowly(trial)
    trial.proxy.handle(Kind.POLL, by=silence)
    await trial.terminate()
    moved = trial.next_owner.owns_since
    await until(lambda: moved, LEASE_S + 3)
    trial.proxy.handle(Kind.POLL, by=trial.proxy.forward)
    if not await until(lambda: len(moved) == len(trial.keys), PATIENCE_S):
        raise NotCheckedError(
            "It did not leave after SIGTERM. If a script starts the executor, let it use `exec`."
        )
    await trial.expect_one_owner()


async def _expect_no_return(trial: Trial) -> None:
    """After `evicted` or `superseded`, the executor must stop its shards and not join again."""
    traffic, moved = trial.proxy.traffic, trial.next_owner.owns_since
    await until(lambda: moved or traffic.has_rejoined, PATIENCE_S)
    if traffic.has_rejoined:
        raise BrokenRuleError("It joined again, which is only right if the `cause` is `expired`.")
    await trial.expect_one_owner()


@scenario(
    Rule.CLOSED,
    "It forwarded everything. The executor was evicted, and got 409 `incarnation_closed`.",
    shard_count=2,
    needs_slow_stops=True,
    may_exit=True,
)
async def evicted(trial: Trial) -> None:
    """The shards move when the executor deregisters, or when its lease ends."""
    await trial.begin()
    _respond_slowly(trial)
    await trial.namespace.request("POST", f"/executors/{trial.proxy.traffic.executor}/evict", {})
    await _expect_no_return(trial)


@scenario(
    Rule.CLOSED,
    "It forwarded everything. The next owner joined under the executor's name, so the executor got "
    "409 `incarnation_closed`.",
    shard_count=2,
    needs_slow_stops=True,
    may_exit=True,
)
async def superseded(trial: Trial) -> None:
    """The new process inherits the shards as soon as the old one deregisters."""
    await trial.begin_alone()
    _respond_slowly(trial)
    await trial.next_owner.join(trial.proxy.traffic.executor)
    await _expect_no_return(trial)


@scenario(
    Rule.NEW_INCARNATION,
    "It forwarded everything. The executor was killed, and started again with the same name.",
    may_exit=True,
)
async def restart(trial: Trial) -> None:
    """The node cannot tell two processes with one incarnation apart."""
    await trial.begin()
    trial.process.send(signal.SIGKILL)
    await until(lambda: trial.process.has_ended, PATIENCE_S)
    proxy = Proxy(trial.namespace)
    second = await trial.spawn(proxy)
    await until(lambda: proxy.traffic.first_incarnation or second.has_ended, trial.setup.start_s)
    incarnation = proxy.traffic.first_incarnation
    if not incarnation:
        raise NotCheckedError("The second process sent no heartbeat.")
    if incarnation == trial.proxy.traffic.first_incarnation:
        raise BrokenRuleError(f"Both processes used the incarnation {incarnation!r}.")


@scenario(
    Rule.PROOF_OF_EXIT,
    "A second process was started with the same name. The proxy then stopped responding to the "
    "first, which kept its shard until its lease ended.",
    may_exit=True,
)
async def same_name(trial: Trial) -> None:
    """A second process that waits for a lock, or exits because of one, is safe too."""
    await trial.begin()
    if trial.proxy.traffic.executor != trial.name:
        raise NotCheckedError("It did not join with the name in SHARD_EXECUTOR.")
    second_proxy = Proxy(trial.namespace)

    async def cut_off_first(request: Request) -> Response:
        trial.proxy.handle(by=silence)
        return await second_proxy.forward(request)

    second_proxy.handle(Kind.HEARTBEAT, by=cut_off_first)
    first_start_s = trial.began_at - trial.process.started_at
    second = await trial.spawn(second_proxy)
    await until(
        lambda: second_proxy.traffic.has_requests or second.has_ended, 3 * first_start_s + LEASE_S
    )
    runs = second.output.runs["0"]
    await until(lambda: runs or second.has_ended or not trial.runs_all(), PATIENCE_S)
    if runs:
        moment = Moment(runs[0].started_at, "the second process had started it")
        await trial.expect_stopped({"0": moment})
