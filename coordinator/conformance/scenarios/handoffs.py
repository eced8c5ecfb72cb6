"""Scenarios in which the executor gives up its shards itself, or another process takes its name."""

import asyncio
import signal
from typing import Final

from coordinator.conformance.faults import silence
from coordinator.conformance.messages import Kind, Request, Response
from coordinator.conformance.proxy import Proxy
from coordinator.conformance.results import BrokenRuleError, NotCheckedError
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.traffic import Moment
from coordinator.conformance.trial import LEASE_S, PATIENCE_S, Trial, until

_SLOW_RESPONSE_S: Final = 0.5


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
    """A shard that is stopping must not be taken for one that is not running."""
    await trial.begin()
    _respond_slowly(trial)
    await trial.move("0")
    await trial.wait(lambda: trial.proxy.traffic.asked_to_release_at, "It did not poll.")
    await trial.move("1")
    await trial.move("2")
    moved = trial.next_owner.owns_since
    if not await until(lambda: len(moved) == len(trial.keys), PATIENCE_S):
        raise BrokenRuleError(f"It did not release all shards within {PATIENCE_S:.0f} s.")
    await trial.expect_one_owner()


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
    process, moved = trial.process, trial.next_owner.owns_since
    process.send(signal.SIGTERM)
    await until(lambda: process.status is not None, 1)
    if process.status == -signal.SIGTERM:  # a wrapper, such as a shell, which passes on no signal
        process.send(signal.SIGTERM)
    await until(lambda: moved, LEASE_S + 3)
    trial.proxy.handle(Kind.POLL, by=trial.proxy.forward)
    if not await until(lambda: len(moved) == len(trial.keys), PATIENCE_S):
        raise NotCheckedError(
            "It did not leave after SIGTERM. If a script starts the executor, let it use `exec`."
        )
    await trial.expect_one_owner()


@scenario(
    Rule.DEREGISTER_AFTER_STOPS,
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
    await trial.expect_one_owner()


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
