"""Scenarios in which the executor gets an assignment set that must not start a shard."""

import time
from typing import Final

from coordinator.conformance.faults import (
    LOW_REVISION,
    Repeating,
    changing_cluster,
    error,
    like_a_node,
    losing_responses,
    of_other_cluster,
    silence,
    with_low_revision,
)
from coordinator.conformance.messages import Kind, Request, Response
from coordinator.conformance.results import BrokenRuleError, NotCheckedError
from coordinator.conformance.scenario import Rule, scenario
from coordinator.conformance.traffic import Moment
from coordinator.conformance.trial import MOVED, OVERDUE_AT_ONCE, Trial, until

_FAILING_ACKS_S: Final = 4.0


async def _hand_over(trial: Trial) -> None:
    """Move shard 0 without any fault, and let the executor see the set that lacks it."""
    await trial.move()
    await trial.wait_for_next_owner("0")
    await trial.wait_for_stop()
    await trial.wait_for_renewal()


async def _restore_lease(trial: Trial) -> None:
    """Once the shard has moved, let heartbeats succeed while polls get the first set."""
    await trial.wait_for_next_owner()
    await trial.wait_for_stop()
    moment = Moment(time.monotonic(), MOVED)
    trial.proxy.handle(Kind.HEARTBEAT, by=trial.proxy.forward)
    await trial.wait_for_renewal()
    await trial.send_set(trial.proxy.traffic.first_set, times=3)
    await trial.expect_stopped({"0": moment})


async def _list_released_epoch(trial: Trial) -> None:
    if "0" not in trial.proxy.traffic.acknowledged:
        raise NotCheckedError("It did not acknowledge the release.")
    await trial.expect_ignored(await trial.assigned("run"))


@scenario(
    Rule.MINIMUM_CURSOR,
    "It kept responding to polls with the first set, as a lagging node does, while the shard was "
    "moved. The heartbeats' responses listed it in `not_renewed`, with a higher cursor.",
    may_exit=True,
)
async def set_before_not_renewed(trial: Trial) -> None:
    """The executor never sees the release, so only the heartbeat can raise its minimum."""
    await trial.begin(handoff=OVERDUE_AT_ONCE)
    first_set = trial.proxy.traffic.first_set
    await trial.send_set(first_set)
    await trial.move()
    await trial.wait_for_next_owner()
    await trial.wait_for_renewal()
    await trial.expect_ignored(first_set)


@scenario(
    Rule.MINIMUM_CURSOR,
    "It sent a set without the shard. Then it sent the older set with the shard again, as a "
    f"lagging node does. Some of those had the revision {LOW_REVISION}, which is higher as text.",
    may_exit=True,
)
async def older_set(trial: Trial) -> None:
    """Each accepted set raises the minimum."""
    await trial.begin()
    await trial.send_set(await trial.assigned(""))
    await trial.wait_for_stop()
    first_set = trial.proxy.traffic.first_set
    sets = first_set, with_low_revision(first_set)
    await trial.expect_ignored(*sets, event="a newer set had removed it")


@scenario(
    Rule.MINIMUM_CURSOR,
    "After the shard had moved, it responded to polls with a set that had the shard, a higher "
    "revision, and another cluster's ID.",
)
async def other_cluster(trial: Trial) -> None:
    """Revisions compare only within one cluster ID."""
    await trial.begin()
    await _hand_over(trial)
    foreign = await trial.assigned("run", epochs_later=1000)
    await trial.expect_ignored(of_other_cluster(foreign))


@scenario(
    Rule.NEW_SET,
    "It dropped all responses until the executor had lost its lease and the shard had moved. Then "
    "heartbeats succeeded, and polls got the set from before.",
)
async def restored_lease(trial: Trial) -> None:
    """The heartbeats reach the node, so the incarnation stays open."""
    await trial.begin(handoff=OVERDUE_AT_ONCE)
    trial.proxy.handle(Kind.POLL, by=silence)
    trial.proxy.handle(Kind.HEARTBEAT, by=losing_responses(trial.proxy))
    await trial.move()
    await _restore_lease(trial)


@scenario(
    Rule.NEW_SET,
    "It responded to nothing until the incarnation had expired and the shard had moved. Then the "
    "executor could join again, and polls got the set from before.",
)
async def rejoin(trial: Trial) -> None:
    """The new incarnation needs a minimum cursor of its own."""
    await trial.begin()
    trial.proxy.handle(Kind.HEARTBEAT, Kind.POLL, by=silence)
    await _restore_lease(trial)


@scenario(
    Rule.RELEASED_EPOCH,
    "After the executor had released the shard, it sent a set with a new cursor that listed the "
    "released epoch as `run`, as a cluster that has lost entries does. Then it did so again "
    "under a new cluster ID.",
    may_exit=True,
)
async def released_epoch(trial: Trial) -> None:
    """The executor must remember the epoch after its acknowledgement has succeeded."""
    await trial.begin()
    await _hand_over(trial)
    await _list_released_epoch(trial)
    trial.proxy.handle(Kind.HEARTBEAT, by=changing_cluster(trial.proxy))
    await trial.wait_for_renewal()
    await trial.wait_for_renewal()  # this one shows whether it has taken a new incarnation
    if not trial.proxy.traffic.has_rejoined:
        await trial.expect_ignored(of_other_cluster(await trial.assigned("run")))


@scenario(
    Rule.RELEASED_EPOCH,
    "It forwarded the acknowledgement of a release, but responded with 504 for a while. Meanwhile, "
    "a set with a new cursor listed the released epoch as `run`.",
)
async def unconfirmed_release(trial: Trial) -> None:
    """The executor must remember the epoch before it sends the acknowledgement."""
    await trial.begin()

    async def fail(request: Request) -> Response:
        response = await trial.proxy.forward(request)
        is_failing = time.monotonic() < trial.began_at + _FAILING_ACKS_S
        return error(504, "outcome_unknown") if is_failing else response

    trial.proxy.handle(Kind.ACKS, by=fail)
    await trial.move()
    await trial.wait_for_next_owner()
    await trial.wait_for_stop()
    await _list_released_epoch(trial)


@scenario(
    Rule.RELEASED_EPOCH,
    "After the executor had released shard 0, it dropped all responses until the lease was lost. "
    "Then heartbeats succeeded, and a set with a new cursor listed the released epoch as `run`.",
    shard_count=2,
)
async def released_before_loss(trial: Trial) -> None:
    """Only a new incarnation may forget the epoch."""
    await trial.begin()
    await _hand_over(trial)
    trial.proxy.handle(Kind.POLL, by=silence)
    trial.proxy.handle(Kind.HEARTBEAT, by=losing_responses(trial.proxy))
    await trial.wait_for_stop("1")
    trial.proxy.handle(Kind.HEARTBEAT, by=trial.proxy.forward)
    await trial.wait_for_renewal()
    if not trial.proxy.traffic.has_rejoined:
        await _list_released_epoch(trial)


@scenario(Rule.UNLISTED, "It sent a newer set that did not list the running shard.", may_exit=True)
async def unlisted_shard(trial: Trial) -> None:
    """The shard may have another owner, although no release was seen."""
    await trial.begin()
    await trial.send_set(await trial.assigned(""))
    await trial.expect_prompt_stop("a set had removed it")


@scenario(
    Rule.PREPARE, "It sent a set with `prepare` for a shard that the next owner was still running."
)
async def prepare(trial: Trial) -> None:
    """An executor without a warm-up still gets this state if the policy asks for one."""
    await trial.begin()
    await _hand_over(trial)
    await trial.expect_ignored(await trial.assigned("prepare", epochs_later=1000))


@scenario(
    Rule.ONE_RUN,
    "It raised the epoch of the running shard. Then it sent `release`, and during the stop `run` "
    "with a higher epoch, as when a move is withdrawn.",
    needs_slow_stops=True,
)
async def new_epoch(trial: Trial) -> None:
    """Neither change may start a second copy inside the executor."""
    await trial.begin()
    output = trial.process.output
    sets = [await trial.assigned(*entry) for entry in (("run", 1), ("release", 1), ("run", 2))]
    await trial.send_set(sets[0], times=4)
    await trial.wait(trial.runs_all, "It stopped the shard when its epoch rose.")
    await trial.send_set(sets[1])
    trial.proxy.handle(Kind.POLL, by=Repeating(like_a_node(sets[2])))
    await until(lambda: output.started_twice, 3)
    if output.started_twice:
        raise BrokenRuleError('It printed "start 0" a second time without a "stop 0" between.')
