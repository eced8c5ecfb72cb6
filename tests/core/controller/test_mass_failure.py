"""What a mass-failure hold blocks, what it allows, and how it ends.

When at least half of the executors, and at least three, go silent, the leader raises an *alarm* and
holds their failover. The alarm ends when all return, or one *extra lease* after the silent fall
below half. An operator can *proceed*, which *gives up* the silent executors. `World` runs the real
controller against simulated executors (`members`) in virtual time, and checks at every tick that no
shard runs twice.

Silent executors stay registered and keep their shards during the hold. Unless a test says
otherwise, the fleet is e1 to e12, so six silent executors raise the alarm.

`run` advances the given seconds. `run_until_settled` runs until every shard runs, and fails if that
does not happen. `owners` maps each shard to its executor, `moved(since)` lists the shards that
changed owner, and `sent(kind)` the leader's commands of one kind. `elect` replaces the leader. The
`count` of a proceed outcome is the number of executors given up.
"""

from dataclasses import replace

import pytest

from coordinator.core.commands import (
    Applied,
    CloseIncarnation,
    Command,
    MarkOverdue,
    Outcome,
    RaiseMassFailure,
    Reason,
    Refused,
)
from coordinator.core.controller import mass_failure as guard
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.mass_failure import proceed_command
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from coordinator.core.model.types import ExecutorStatus
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import WALL_MS, World, balance_status, fast_balancing_policy

NO_BALANCING = fast_balancing_policy(mode=BalancerMode.OFF)
LEASE_S = Policy().lease_ttl_s
LEASE_EXPIRY_S = LEASE_S * 1.01  # the leader allows 1 % for clock error
LONG_OUTAGE_S = 5 * LEASE_S  # within the default hold limit of 60 s


def settled_fleet(executors: int = 12, shards: int = 36, policy: Policy = NO_BALANCING) -> World:
    """A fleet whose shards all run.

    The periodic comparison with hash placement is turned off, because it would add controller
    steps, which some tests count.
    """
    world = World(executors=executors, shards=shards, policy=policy)
    world.soft_state.samples.baseline_at = float("inf")
    return world.run_until_settled().run_for(seconds=3)


def executor_range(first: int, last: int) -> list[str]:
    """The names from e`first` to e`last`, inclusive."""
    return [f"e{number}" for number in range(first, last + 1)]


def cut_off(world: World, *executors: str) -> None:
    for name in executors:
        world.executors[name].is_partitioned = True


def heal(world: World, *executors: str) -> None:
    for name in executors:
        world.executors[name].is_partitioned = False


def proceed(world: World) -> Outcome:
    """Proceed with the failover, as the API does on the leader."""
    soft = world.soft_state
    command = proceed_command(
        world.namespace, soft, world.now, by="ops", reason="rack 4", at_ms=WALL_MS
    )
    return command if isinstance(command, Refused) else world.apply_command(command)


def alarm_and_loss_events(world: World) -> list[EventKind]:
    return [
        e.kind for e in world.namespace.events if e.kind.name.startswith(("MASS", "EXECUTOR_LOST"))
    ]


def is_holding(world: World) -> bool:
    alarm = world.namespace.info.mass_failure
    return alarm is not None and alarm.is_holding


# Holding.


def test_half_a_fleet_going_silent_loses_no_shard() -> None:
    world = settled_fleet()
    owners, started_at = world.owners, world.now
    cut_off(world, *executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    assert world.owners == owners
    assert world.shards_moved_since(started_at) == []
    assert world.leader_commands(CloseIncarnation, started_at) == []
    (raised,) = world.leader_commands(RaiseMassFailure)
    assert (raised.silent, raised.total, raised.executors) == (6, 12, tuple(executor_range(1, 6)))
    assert is_holding(world)
    assert alarm_and_loss_events(world) == [EventKind.MASS_FAILURE_RAISED]
    assert world.max_steps_per_tick <= 4  # no busy loop


def test_returning_executors_keep_their_shards_and_normal_failover_resumes() -> None:
    world = settled_fleet()
    owners, started_at = world.owners, world.now
    epochs = {key: shard.epoch for key, shard in world.namespace.shards.items()}
    cut_off(world, *executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    heal(world, *executor_range(1, 6))
    world.run_for(seconds=5)
    assert world.namespace.info.mass_failure is None
    assert world.is_settled()
    assert (world.owners, world.shards_moved_since(started_at)) == (owners, [])
    assert {key: shard.epoch for key, shard in world.namespace.shards.items()} == epochs
    assert alarm_and_loss_events(world) == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]
    cut_off(world, "e1")
    world.run_for(LEASE_EXPIRY_S + 1)
    assert "e1" not in world.namespace.executors


def test_executors_that_return_one_by_one_keep_their_shards() -> None:
    world = settled_fleet()
    owners, started_at = world.owners, world.now
    cut_off(world, *executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    for name in executor_range(1, 6):
        assert is_holding(world)
        heal(world, name)
        world.run_for(seconds=2)
    world.run_for(seconds=1)
    assert world.namespace.info.mass_failure is None
    assert (world.owners, world.shards_moved_since(started_at)) == (owners, [])


def test_once_enough_return_the_rest_expire_after_one_more_lease() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    heal(world, "e1")
    world.run_for(LEASE_S)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12
    world.run_for(seconds=2.5)
    assert sorted(set(executor_range(1, 12)) - set(world.namespace.executors)) == sorted(
        executor_range(2, 6)
    )
    world.run_until_settled()
    assert alarm_and_loss_events(world)[:2] == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]
    assert world.max_steps_per_tick <= 5  # no busy loop


def test_the_extra_lease_restarts_on_new_silence_and_on_a_new_leader() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    # Five of twelve are silent, so the extra lease starts.
    heal(world, "e1")
    world.run_for(seconds=4)
    # It starts again after a sixth executor was silent for a while.
    cut_off(world, "e7")
    world.run_for(seconds=8)  # e7 is silent for more than half a lease by now
    heal(world, "e7")
    world.run_for(seconds=8)
    assert is_holding(world)
    # It starts again under a new leader, and then runs out.
    world.elect_leader()
    world.run_for(LEASE_S)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12
    world.run_for(seconds=4.5)
    assert sorted(world.namespace.executors) == sorted(["e1", *executor_range(7, 12)])


def test_a_leader_stall_extends_the_extra_lease() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    heal(world, "e1")
    world.run_for(seconds=5)
    assert world.controller is not None
    # Simulate the stall: skip a lease of time, without letting the executors' leases run out.
    world.now += LEASE_S
    for member in world.executors.values():
        member.sent_at += LEASE_S
    world.controller.record_stall(LEASE_S)
    world.run_for(seconds=3)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12


def test_newcomers_can_bring_the_silent_below_the_ratio() -> None:
    world = settled_fleet(executors=6, shards=12)
    cut_off(world, *executor_range(1, 3))
    world.run_for(2 * LEASE_S)
    assert is_holding(world)
    world.add_executor("e7")
    world.run_for(LEASE_EXPIRY_S + 2)
    assert not {"e1", "e2", "e3"} & set(world.namespace.executors)
    world.run_until_settled()


def test_silent_executors_get_no_shards_and_balancing_pauses() -> None:
    world = settled_fleet(
        executors=6, shards=12, policy=fast_balancing_policy(Policy(mass_failure_hold_s=None))
    )
    cut_off(world, *executor_range(1, 3))
    world.run_for(2 * LEASE_S)
    started_at = world.now
    # Make the load so uneven that the balancer would normally move shards.
    world.load_of = lambda key: 50.0 if key in {"3", "9"} else 0.1
    world.run_for(seconds=60)
    assert world.shards_moved_since(started_at) == []
    soft = world.soft_state
    assert balance_status(world.namespace, soft, world.now, WALL_MS).skipped == "mass_failure"


@pytest.mark.parametrize(
    ("executors", "silent"),
    [(3, 2), (4, 2), (12, 5)],
    ids=["two of three", "two of four", "five of twelve"],
)
def test_losses_below_the_minimum_count_or_ratio_fail_over_normally(executors, silent) -> None:
    world = settled_fleet(executors=executors, shards=24)
    cut_off(world, *executor_range(1, silent))
    world.run_for(LEASE_EXPIRY_S + 2.5)
    assert len(world.namespace.executors) == executors - silent
    assert world.leader_commands(RaiseMassFailure) == []
    world.run_until_settled()


def test_the_ratio_is_set_per_namespace() -> None:
    world = settled_fleet(policy=replace(NO_BALANCING, mass_failure_ratio=1.0))
    cut_off(world, *executor_range(1, 11))
    world.run_for(LEASE_EXPIRY_S + 2.5)
    assert list(world.namespace.executors) == ["e12"]


def test_losing_all_three_executors_moves_nothing() -> None:
    world = settled_fleet(executors=3, shards=9)
    owners = world.owners
    cut_off(world, *executor_range(1, 3))
    world.run_for(LONG_OUTAGE_S)
    assert (world.owners, is_holding(world)) == (owners, True)
    heal(world, *executor_range(1, 3))
    world.run_for(seconds=4)
    assert (world.owners, world.namespace.info.mass_failure) == (owners, None)


def test_silence_shorter_than_a_lease_raises_no_alarm() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 12))
    world.run_for(LEASE_S - 3)
    heal(world, *executor_range(1, 12))
    world.run_for(seconds=20)
    assert world.leader_commands(RaiseMassFailure) == []


def test_a_leader_stall_raises_no_alarm() -> None:
    world = settled_fleet()
    assert world.controller is not None
    # Simulate the stall: skip three leases, without letting the executors' leases run out.
    world.now += 3 * LEASE_S
    for member in world.executors.values():
        member.sent_at += 3 * LEASE_S
    world.controller.record_stall(3 * LEASE_S)
    world.run_for(seconds=5)
    assert world.leader_commands(RaiseMassFailure) == []


# Operations that continue during a hold.


def test_an_eviction_proceeds_during_an_alarm() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 7))
    world.run_for(2 * LEASE_S)
    world.apply_command(cmd.evict("e1"))
    world.run_for(seconds=2)
    assert "e1" not in world.namespace.executors
    assert is_holding(world)
    assert None not in world.owners.values()


def test_leaving_executors_do_not_count_toward_an_alarm() -> None:
    world = settled_fleet()
    for name in executor_range(1, 6):
        world.executors[name].status = ExecutorStatus.LEAVING
    world.run_for(seconds=2.5)
    cut_off(world, *executor_range(1, 6))
    world.run_for(LEASE_EXPIRY_S + 2)
    assert sorted(world.namespace.executors) == sorted(executor_range(7, 12))
    assert world.leader_commands(RaiseMassFailure) == []


def test_a_restart_gets_its_shards_back_while_the_alarm_holds() -> None:
    world = settled_fleet()
    owners, started_at = world.owners, world.now
    cut_off(world, *executor_range(1, 7))
    world.run_for(2 * LEASE_S)
    world.executors["e1"].restart()
    heal(world, "e1")
    world.run_for(seconds=3)
    assert is_holding(world)
    assert (world.owners, world.shards_moved_since(started_at)) == (owners, [])
    assert all(
        world.executors_running(key) == ["e1"] for key, owner in owners.items() if owner == "e1"
    )


def test_a_drain_during_an_alarm_moves_only_shards_of_live_executors() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    silent = {key for key, owner in world.owners.items() if owner == "e1"}
    world.apply_command(cmd.drain("e1"))
    world.apply_command(cmd.drain("e12"))
    (pinned, *_) = (key for key, owner in world.owners.items() if owner == "e2")
    world.apply_command(cmd.pin(pinned, "e11"))
    world.run_for(seconds=20)
    assert world.shard_counts["e12"] == 0
    assert {key for key, owner in world.owners.items() if owner == "e1"} == silent
    assert world.owners[pinned] == "e2"
    assert all(world.namespace.shards[key].target is None for key in (*silent, pinned))


def test_a_pending_stop_on_a_silent_executor_is_not_treated_as_done() -> None:
    policy = replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=4.0))
    world = settled_fleet(policy=policy)
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    hung = next(key for key, owner in world.owners.items() if owner == "e12")
    cut_off(world, *executor_range(1, 6))
    world.executors["e12"].hangs_stopping.add(hung)
    world.run_for(seconds=9)
    # Neither stop is acknowledged: e1 is silent, and the live e12 hangs.
    world.apply_command(cmd.move_shard(key, target="e7"))
    world.apply_command(cmd.move_shard(hung, target="e8"))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    # Only the stop on the live executor times out (becomes overdue), so only that shard moves.
    assert world.owners[key] == "e1"
    assert world.owners[hung] == "e8"
    overdue = [
        claim.key for command in world.leader_commands(MarkOverdue) for claim in command.claims
    ]
    assert overdue == [hung]
    assert world.max_steps_per_tick <= 4
    steps = world.steps
    world.run_for(seconds=20)
    assert world.steps - steps <= 4 * 20  # no busy loop
    # The other handoff completes when e1 returns.
    heal(world, *executor_range(1, 6))
    world.run_for(seconds=4)
    assert world.owners[key] == "e7"


def test_an_overdue_shard_stays_with_its_silent_executor() -> None:
    """A shard is overdue once its stop has timed out. It would normally move one lease later."""
    policy = replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=4.0))
    world = settled_fleet(policy=policy)
    key = next(key for key, owner in world.owners.items() if owner == "e1")
    world.executors["e1"].hangs_stopping.add(key)
    world.apply_command(cmd.move_shard(key, target="e7"))
    world.run_until(lambda w: w.namespace.shards[key].overdue, within_s=6)
    cut_off(world, *executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert world.owners[key] == "e1"
    heal(world, *executor_range(1, 6))
    world.run_for(seconds=4)
    assert world.owners[key] == "e7"


# Proceeding.


def test_proceeding_fails_over_the_silent_executors_and_ends_the_alarm() -> None:
    world = settled_fleet()
    unmoved = {
        key: owner for key, owner in world.owners.items() if owner not in executor_range(1, 6)
    }
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    outcome = proceed(world)
    assert isinstance(outcome, Applied)
    assert outcome.count == 6
    world.run_for(seconds=1)
    assert sorted(world.namespace.executors) == sorted(executor_range(7, 12))
    assert {key: world.owners[key] for key in unmoved} == unmoved
    assert world.is_settled()
    assert world.namespace.info.mass_failure is None
    events = {e.kind: e for e in world.namespace.events}
    proceeded = events[EventKind.MASS_FAILURE_PROCEEDED]
    assert (proceeded.by, proceeded.reason) == ("ops", "rack 4")
    assert alarm_and_loss_events(world)[-1] is EventKind.MASS_FAILURE_OVER


def test_proceeding_twice_or_without_an_alarm_changes_nothing() -> None:
    world = settled_fleet()
    # `image()` is the whole replicated state as plain data.
    before = world.state.image()
    assert proceed(world) == Applied(resource=NS)
    assert world.state.image() == before
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed(world)
    image = world.state.image()
    assert proceed(world) == Applied(resource=NS)
    assert world.state.image() == image


def test_a_second_outage_is_held_again() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed(world)
    world.run_for(seconds=5)
    owners = world.owners
    cut_off(world, *executor_range(7, 9))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert world.owners == owners


def test_new_silent_executors_raise_the_alarm_again() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed(world)
    world.elect_leader()  # the new leader grants full leases, also to given-up executors
    world.run_for(seconds=1)
    cut_off(world, *executor_range(7, 9))
    world.run_for(LONG_OUTAGE_S)
    assert sorted(world.namespace.executors) == sorted(executor_range(7, 12))
    assert is_holding(world)
    assert len(world.leader_commands(RaiseMassFailure)) == 2


def test_one_more_silent_executor_after_proceeding_does_not_renew_the_alarm() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed(world)
    world.elect_leader()
    world.run_for(seconds=3.5)
    cut_off(world, "e7")
    # The given-up e1 to e6 are failed over. e7 went silent later, and still has its lease.
    world.run_until(lambda w: len(w.namespace.executors) <= 7, within_s=LEASE_EXPIRY_S)
    world.run_for(seconds=0.5)
    assert sorted(world.namespace.executors) == sorted(executor_range(7, 12))
    assert world.namespace.info.mass_failure is None


# Leaders.


def test_a_new_leader_keeps_the_alarm_until_enough_executors_report() -> None:
    world = settled_fleet(policy=replace(NO_BALANCING, mass_failure_hold_s=None))
    owners = world.owners
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    for _ in range(3):
        world.elect_leader()
        world.run_for(LEASE_S / 3)
        assert is_holding(world)
    world.run_for(LONG_OUTAGE_S)
    assert (world.owners, is_holding(world)) == (owners, True)
    world.elect_leader()
    heal(world, *executor_range(1, 6))
    world.run_for(seconds=4)
    assert (world.owners, world.namespace.info.mass_failure) == (owners, None)
    assert alarm_and_loss_events(world) == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]


def test_an_outage_that_begins_with_a_leader_change_is_held() -> None:
    world = settled_fleet()
    owners = world.owners
    world.lose_leader()
    cut_off(world, *executor_range(1, 6))
    world.run_for(seconds=2)
    world.elect_leader()
    world.run_for(LONG_OUTAGE_S)
    assert (world.owners, is_holding(world)) == (owners, True)


def test_a_proceed_command_outlives_its_leader() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed(world)
    world.elect_leader()
    world.run_for(LEASE_S - 1)
    assert len(world.namespace.executors) == 12  # full leases again
    world.run_for(seconds=2.5)
    assert sorted(world.namespace.executors) == sorted(executor_range(7, 12))
    assert world.namespace.info.mass_failure is None


def test_a_given_up_executor_that_responds_again_keeps_its_shards_in_the_next_outage() -> None:
    world = settled_fleet()
    owned = {key for key, owner in world.owners.items() if owner == "e1"}
    cut_off(world, *executor_range(1, 9))
    world.run_for(2 * LEASE_S)
    proceed(world)
    # A new leader grants full leases, so e1 can return before it is failed over.
    world.elect_leader()
    heal(world, "e1")
    world.run_for(seconds=4)
    # In the second outage, e2 to e9 are failed over, but e1 is held like e10 and e11.
    cut_off(world, "e1", "e10", "e11")
    world.run_for(LONG_OUTAGE_S)
    assert sorted(world.namespace.executors) == sorted(["e1", *executor_range(10, 12)])
    assert {key for key, owner in world.owners.items() if owner == "e1"} >= owned
    assert is_holding(world)
    heal(world, "e1", "e10", "e11")
    world.run_for(seconds=4)
    assert world.namespace.info.mass_failure is None
    assert not world.namespace.executors["e1"].given_up


def test_a_new_leader_needs_time_to_identify_silent_executors() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    world.elect_leader()
    rejection = proceed(world)
    assert isinstance(rejection, Refused)
    assert rejection.reason is Reason.RECOVERING
    world.run_for(LEASE_S / 2 + 0.2)
    outcome = proceed(world)
    assert isinstance(outcome, Applied)
    assert outcome.count == 6


# Limits and edge cases.


def test_a_truncated_proceed_command_raises_the_alarm_again_for_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = settled_fleet()
    # Room for three records: name, incarnation and overhead.
    monkeypatch.setattr(guard, "GIVEN_UP_BYTES_MAX", 3 * (2 + 4 + 32))
    cut_off(world, *executor_range(1, 9))
    world.run_for(2 * LEASE_S)
    for still_silent in (6, 3, 0):
        assert is_holding(world)
        outcome = proceed(world)
        assert isinstance(outcome, Applied)
        assert outcome.count == 3
        world.run_for(seconds=1)
        assert len(world.namespace.executors) == still_silent + 3  # three were never cut off
    assert world.namespace.info.mass_failure is None


def test_an_expiry_proposed_before_the_alarm_still_completes() -> None:
    world = settled_fleet()
    cut_off(world, *executor_range(1, 7))
    world.run_for(LEASE_S - 2)
    soft = world.soft_state
    soft.leases.close("e1", "e1-1")  # proposed, and its outcome never learned
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert sorted(world.namespace.executors) == sorted(executor_range(2, 12))


def test_the_same_outage_gives_the_same_commands() -> None:
    def commands() -> list[Command]:
        world = settled_fleet()
        cut_off(world, *executor_range(1, 6))
        world.run_for(2 * LEASE_S)
        proceed(world)
        world.run_for(seconds=5)
        return [command for _, command, _ in world.command_log]

    assert commands() == commands()


def test_a_namespace_without_executors_has_no_outage() -> None:
    world = World(executors=0, shards=4)
    controller = Controller(world.state, world.now)
    assert controller.step(world.state, world.now, WALL_MS).commands == ()


def test_an_outage_right_after_a_lease_increase_is_held() -> None:
    world = settled_fleet(policy=replace(NO_BALANCING, mass_failure_hold_s=None))
    world.apply_command(
        cmd.set_policy(replace(world.namespace.info.policy, lease_ttl_s=6 * LEASE_S))
    )
    cut_off(world, *executor_range(1, 6))
    since = world.now
    world.run_for(LEASE_EXPIRY_S + 1)
    assert is_holding(world)
    world.run_for(12 * LEASE_S)
    assert world.shards_moved_since(since) == []


def test_neither_silence_nor_a_later_crash_storm_leaves_strikes() -> None:
    """In a crash storm, half of the executors crash together, so no shard is to blame."""
    world = settled_fleet()
    cut_off(world, *executor_range(1, 6))
    world.run_for(2 * LEASE_EXPIRY_S)
    assert is_holding(world)
    heal(world, *executor_range(1, 6))
    world.run_for(LEASE_EXPIRY_S)
    for name in executor_range(1, 6):
        world.executors[name].crash(world.now)
        world.executors[name].restart(is_proven_dead=True)
    world.run_for(seconds=5)
    assert not world.namespace.strikes
