"""What a mass-failure hold blocks, what it allows, and how it ends.

When at least half of the executors, and at least three, go silent, the leader raises an *alarm*
(`namespace.info.mass_failure`) and holds their failover: they stay registered and keep their
shards. The alarm ends when all return, or one *extra lease* after fewer than half are silent. An
operator can *proceed* with the failover, which *gives up* the silent executors. The outcome's
`count` is their number.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit. Unless a test says
otherwise, the fleet is e1 to e12, so six silent executors raise the alarm.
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
from coordinator.core.controller.controller import Controller
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import ExecutorStatus, NamespaceKind
from coordinator.core.ownership.decisions import mass_failure
from coordinator.core.ownership.decisions.mass_failure import proceed_command
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import (
    LEASE_EXPIRY_S,
    LEASE_S,
    NO_BALANCING,
    WALL_MS,
    World,
    balance_status,
    fast_balancing_policy,
)

LONG_OUTAGE_S = 5 * LEASE_S  # within the default hold limit of 60 s


def settled_world(*, executors: int = 12, shards: int = 36, policy: Policy = NO_BALANCING) -> World:
    """A fleet whose shards all run.

    The periodic comparison with hash placement is turned off, because it would add controller
    steps, which some tests count.
    """
    world = World(executors=executors, shards=shards, policy=policy)
    world.soft_state.samples.baseline_at = float("inf")
    world.run_until_settled()
    return world.run_for(seconds=3)  # time for another heartbeat from each executor


def executor_range(first: int, last: int) -> list[str]:
    """The names from e`first` to e`last`, inclusive."""
    return [f"e{number}" for number in range(first, last + 1)]


def proceed_with_failover(world: World) -> Outcome:
    """Handle an operator's request to proceed, as the leader does."""
    soft = world.soft_state
    command = proceed_command(
        world.namespace, soft, world.now, by="ops", reason="rack 4", at_ms=WALL_MS
    )
    return command if isinstance(command, Refused) else world.apply_command(command)


def alarm_and_loss_events(world: World) -> list[EventKind]:
    kinds = [event.kind for event in world.namespace.events]
    return [kind for kind in kinds if kind.name.startswith(("MASS_FAILURE", "EXECUTOR_LOST"))]


def stall_leader(world: World, seconds: float) -> None:
    """Skip time in which the leader does nothing, without letting the executors' leases run out."""
    world.now += seconds
    for executor in world.executors.values():
        executor.lease_renewed_at += seconds
    assert world.controller is not None
    world.controller.record_stall(seconds)


def is_holding(world: World) -> bool:
    """Whether there is an alarm that still holds the failover."""
    alarm = world.namespace.info.mass_failure
    return alarm is not None and alarm.is_holding


# Holding.


def test_half_a_fleet_going_silent_loses_no_shard() -> None:
    world = settled_world()
    owners, started_at = world.owners, world.now
    world.partition(*executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    assert world.owners == owners
    assert world.shards_moved_since(started_at) == []
    assert world.leader_commands(CloseIncarnation, started_at) == []
    (raised,) = world.leader_commands(RaiseMassFailure)
    assert raised.silent == 6
    assert raised.total == 12
    assert raised.executors == tuple(executor_range(1, 6))
    assert is_holding(world)
    assert alarm_and_loss_events(world) == [EventKind.MASS_FAILURE_RAISED]
    assert world.max_steps_per_tick <= 4  # no busy loop


def test_returning_executors_keep_their_shards_and_normal_failover_resumes() -> None:
    world = settled_world()
    owners, started_at = world.owners, world.now
    epochs = world.epochs
    world.partition(*executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    world.heal_partition(*executor_range(1, 6))
    world.run_for(seconds=5)
    assert world.namespace.info.mass_failure is None
    assert world.is_settled()
    assert world.owners == owners
    assert world.shards_moved_since(started_at) == []
    assert world.epochs == epochs
    assert alarm_and_loss_events(world) == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]
    world.partition("e1")
    world.run_for(LEASE_EXPIRY_S + 1)
    assert "e1" not in world.namespace.executors


def test_executors_that_return_one_by_one_keep_their_shards() -> None:
    world = settled_world()
    owners, started_at = world.owners, world.now
    world.partition(*executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    for name in executor_range(1, 6):
        assert is_holding(world)
        world.heal_partition(name)
        world.run_for(seconds=2)
    world.run_for(seconds=1)
    assert world.namespace.info.mass_failure is None
    assert world.owners == owners
    assert world.shards_moved_since(started_at) == []


def test_once_enough_return_the_rest_expire_after_one_more_lease() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    world.heal_partition("e1")
    world.run_for(LEASE_S)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12
    world.run_for(seconds=2.5)
    assert set(world.namespace.executors) == {"e1", *executor_range(7, 12)}
    world.run_until_settled()
    assert alarm_and_loss_events(world)[:2] == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]
    assert world.max_steps_per_tick <= 5  # no busy loop


def test_the_extra_lease_restarts_on_new_silence_and_on_a_new_leader() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    # Five of twelve are silent, so the extra lease starts.
    world.heal_partition("e1")
    world.run_for(seconds=4)
    # It starts again after a sixth executor was silent for a while.
    world.partition("e7")
    world.run_for(seconds=8)  # e7 is silent for more than half a lease by now
    world.heal_partition("e7")
    world.run_for(seconds=8)
    assert is_holding(world)
    # It starts again under a new leader, and then runs out.
    world.elect_leader()
    world.run_for(LEASE_S)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12
    world.run_for(seconds=4.5)
    assert set(world.namespace.executors) == {"e1", *executor_range(7, 12)}


def test_a_leader_stall_extends_the_extra_lease() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    world.heal_partition("e1")
    world.run_for(seconds=5)
    stall_leader(world, LEASE_S)
    world.run_for(seconds=3)
    assert is_holding(world)
    assert len(world.namespace.executors) == 12


def test_a_new_executor_ends_the_hold_if_fewer_than_half_are_then_silent() -> None:
    world = settled_world(executors=6, shards=12)
    world.partition(*executor_range(1, 3))
    world.run_for(2 * LEASE_S)
    assert is_holding(world)
    world.add_executor("e7")
    world.run_for(LEASE_EXPIRY_S + 2)
    assert not {"e1", "e2", "e3"} & set(world.namespace.executors)
    world.run_until_settled()


def test_silent_executors_get_no_shards_and_balancing_pauses() -> None:
    world = settled_world(
        executors=6, shards=12, policy=fast_balancing_policy(Policy(mass_failure_hold_s=None))
    )
    world.partition(*executor_range(1, 3))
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
    world = settled_world(executors=executors, shards=24)
    world.partition(*executor_range(1, silent))
    world.run_for(LEASE_EXPIRY_S + 2.5)
    assert len(world.namespace.executors) == executors - silent
    assert world.leader_commands(RaiseMassFailure) == []
    world.run_until_settled()


def test_the_policy_sets_the_share_of_silent_executors_that_raises_the_alarm() -> None:
    world = settled_world(policy=replace(NO_BALANCING, mass_failure_ratio=1.0))
    world.partition(*executor_range(1, 11))
    world.run_for(LEASE_EXPIRY_S + 2.5)
    assert list(world.namespace.executors) == ["e12"]


def test_losing_all_three_executors_moves_nothing() -> None:
    world = settled_world(executors=3, shards=9)
    owners = world.owners
    world.partition(*executor_range(1, 3))
    world.run_for(LONG_OUTAGE_S)
    assert world.owners == owners
    assert is_holding(world)
    world.heal_partition(*executor_range(1, 3))
    world.run_for(seconds=4)
    assert world.owners == owners
    assert world.namespace.info.mass_failure is None


def test_silence_shorter_than_a_lease_raises_no_alarm() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 12))
    world.run_for(LEASE_S - 3)
    world.heal_partition(*executor_range(1, 12))
    world.run_for(seconds=20)
    assert world.leader_commands(RaiseMassFailure) == []


def test_a_leader_stall_raises_no_alarm() -> None:
    world = settled_world()
    stall_leader(world, 3 * LEASE_S)
    world.run_for(seconds=5)
    assert world.leader_commands(RaiseMassFailure) == []


# Operations that continue during a hold.


def test_an_eviction_proceeds_during_an_alarm() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 7))  # enough for the alarm even without e1
    world.run_for(2 * LEASE_S)
    world.apply_command(cmd.evict("e1"))
    world.run_for(seconds=2)
    assert "e1" not in world.namespace.executors
    assert is_holding(world)
    assert None not in world.owners.values()


def test_leaving_executors_do_not_count_toward_an_alarm() -> None:
    world = settled_world()
    for name in executor_range(1, 6):
        world.executors[name].status = ExecutorStatus.LEAVING
    world.run_for(seconds=2.5)
    world.partition(*executor_range(1, 6))
    world.run_for(LEASE_EXPIRY_S + 2)
    assert set(world.namespace.executors) == set(executor_range(7, 12))
    assert world.leader_commands(RaiseMassFailure) == []


def test_a_restart_gets_its_shards_back_while_the_alarm_holds() -> None:
    world = settled_world()
    owners, started_at = world.owners, world.now
    world.partition(*executor_range(1, 7))  # enough for the alarm even without e1
    world.run_for(2 * LEASE_S)
    world.executors["e1"].restart()
    world.heal_partition("e1")
    world.run_for(seconds=3)
    assert is_holding(world)
    assert world.owners == owners
    assert world.shards_moved_since(started_at) == []
    assert all(world.executors_running(key) == ["e1"] for key in world.keys_owned_by("e1"))


def test_a_drain_during_an_alarm_moves_only_shards_of_live_executors() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    silent = set(world.keys_owned_by("e1"))
    world.apply_command(cmd.drain("e1"))
    world.apply_command(cmd.drain("e12"))
    pinned = world.keys_owned_by("e2")[0]
    world.apply_command(cmd.pin(pinned, "e11"))
    world.run_for(seconds=20)
    assert world.shard_counts["e12"] == 0
    assert set(world.keys_owned_by("e1")) == silent
    assert world.owners[pinned] == "e2"
    assert all(world.namespace.shards[key].target is None for key in (*silent, pinned))


def test_a_pending_stop_on_a_silent_executor_is_not_treated_as_done() -> None:
    policy = replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=4.0))
    world = settled_world(policy=policy)
    on_silent = world.keys_owned_by("e1")[0]
    on_live = world.keys_owned_by("e12")[0]
    world.partition(*executor_range(1, 6))
    world.executors["e12"].hangs_stopping.add(on_live)
    world.run_for(seconds=9)
    # Neither stop is acknowledged: e1 is silent, and the live e12 hangs.
    world.apply_command(cmd.move_shard(on_silent, target="e7"))
    world.apply_command(cmd.move_shard(on_live, target="e8"))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    # Only the stop on the live executor times out (becomes overdue), so only that shard moves.
    assert world.owners[on_silent] == "e1"
    assert world.owners[on_live] == "e8"
    overdue = [
        claim.key for command in world.leader_commands(MarkOverdue) for claim in command.claims
    ]
    assert overdue == [on_live]
    # The unfinished handoff causes no busy loop in the controller.
    assert world.max_steps_per_tick <= 4
    steps_before = world.steps
    world.run_for(seconds=20)
    steps_per_s = (world.steps - steps_before) / 20
    assert steps_per_s <= 4
    # The other handoff completes when e1 returns.
    world.heal_partition(*executor_range(1, 6))
    world.run_for(seconds=4)
    assert world.owners[on_silent] == "e7"


def test_an_overdue_shard_stays_with_its_silent_executor() -> None:
    """A shard is overdue once its stop has timed out. It would normally move one lease later."""
    policy = replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=4.0))
    world = settled_world(policy=policy)
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping.add(key)
    world.apply_command(cmd.move_shard(key, target="e7"))
    world.run_until(lambda w: w.namespace.shards[key].overdue, within_s=6)
    world.partition(*executor_range(1, 6))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert world.owners[key] == "e1"
    world.heal_partition(*executor_range(1, 6))
    world.run_for(seconds=4)
    assert world.owners[key] == "e7"


# Proceeding.


def test_proceeding_fails_over_the_silent_executors_and_ends_the_alarm() -> None:
    world = settled_world()
    unmoved = {
        key: owner for key, owner in world.owners.items() if owner not in executor_range(1, 6)
    }
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    outcome = proceed_with_failover(world)
    assert isinstance(outcome, Applied)
    assert outcome.count == 6
    world.run_for(seconds=1)
    assert set(world.namespace.executors) == set(executor_range(7, 12))
    assert {key: world.owners[key] for key in unmoved} == unmoved
    assert world.is_settled()
    assert world.namespace.info.mass_failure is None
    events = {e.kind: e for e in world.namespace.events}
    proceeded = events[EventKind.MASS_FAILURE_PROCEEDED]
    assert (proceeded.by, proceeded.reason) == ("ops", "rack 4")
    assert alarm_and_loss_events(world)[-1] is EventKind.MASS_FAILURE_OVER


def test_proceeding_twice_or_without_an_alarm_changes_nothing() -> None:
    world = settled_world()
    # `image()` is the whole replicated state as plain data.
    before = world.state.image()
    assert proceed_with_failover(world) == Applied(resource=NS, count=0)
    assert world.state.image() == before
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    image = world.state.image()
    assert proceed_with_failover(world) == Applied(resource=NS, count=0)
    assert world.state.image() == image


def test_a_second_outage_is_held_again() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    world.run_for(seconds=5)
    owners = world.owners
    world.partition(*executor_range(7, 9))
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert world.owners == owners


def test_a_second_outage_is_held_although_the_first_failover_is_still_pending() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    world.elect_leader()  # the new leader grants full leases, also to given-up executors
    world.run_for(seconds=1)
    world.partition(*executor_range(7, 9))
    world.run_for(LONG_OUTAGE_S)
    assert set(world.namespace.executors) == set(executor_range(7, 12))
    assert is_holding(world)
    assert len(world.leader_commands(RaiseMassFailure)) == 2


def test_one_more_silent_executor_after_proceeding_does_not_renew_the_alarm() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    world.elect_leader()
    world.run_for(seconds=3.5)
    world.partition("e7")
    # The given-up e1 to e6 are failed over. e7 went silent later, and still has its lease.
    world.run_until(lambda w: len(w.namespace.executors) <= 7, within_s=LEASE_EXPIRY_S)
    world.run_for(seconds=0.5)
    assert set(world.namespace.executors) == set(executor_range(7, 12))
    assert world.namespace.info.mass_failure is None


# Leaders.


def test_a_new_leader_keeps_the_alarm_until_enough_executors_report() -> None:
    world = settled_world(policy=replace(NO_BALANCING, mass_failure_hold_s=None))
    owners = world.owners
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    for _ in range(3):
        world.elect_leader()
        world.run_for(LEASE_S / 3)
        assert is_holding(world)
    world.run_for(LONG_OUTAGE_S)
    assert world.owners == owners
    assert is_holding(world)
    world.elect_leader()
    world.heal_partition(*executor_range(1, 6))
    world.run_for(seconds=4)
    assert world.owners == owners
    assert world.namespace.info.mass_failure is None
    assert alarm_and_loss_events(world) == [
        EventKind.MASS_FAILURE_RAISED,
        EventKind.MASS_FAILURE_OVER,
    ]


def test_an_outage_that_begins_with_a_leader_change_is_held() -> None:
    world = settled_world()
    owners = world.owners
    world.lose_leader()
    world.partition(*executor_range(1, 6))
    world.run_for(seconds=2)
    world.elect_leader()
    world.run_for(LONG_OUTAGE_S)
    assert world.owners == owners
    assert is_holding(world)


def test_a_proceed_command_outlives_its_leader() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    world.elect_leader()
    world.run_for(LEASE_S - 1)
    assert len(world.namespace.executors) == 12  # full leases again
    world.run_for(seconds=2.5)
    assert set(world.namespace.executors) == set(executor_range(7, 12))
    assert world.namespace.info.mass_failure is None


def test_a_given_up_executor_that_responds_again_keeps_its_shards_in_the_next_outage() -> None:
    world = settled_world()
    owned = set(world.keys_owned_by("e1"))
    world.partition(*executor_range(1, 9))
    world.run_for(2 * LEASE_S)
    proceed_with_failover(world)
    # A new leader grants full leases, so e1 can return before it is failed over.
    world.elect_leader()
    world.heal_partition("e1")
    world.run_for(seconds=4)
    # In the second outage, e2 to e9 are failed over, but e1 is held like e10 and e11.
    world.partition("e1", "e10", "e11")
    world.run_for(LONG_OUTAGE_S)
    assert set(world.namespace.executors) == {"e1", *executor_range(10, 12)}
    assert set(world.keys_owned_by("e1")) >= owned
    assert is_holding(world)
    world.heal_partition("e1", "e10", "e11")
    world.run_for(seconds=4)
    assert world.namespace.info.mass_failure is None
    assert not world.namespace.executors["e1"].given_up


def test_a_new_leader_needs_time_to_identify_silent_executors() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_S)
    world.elect_leader()
    rejection = proceed_with_failover(world)
    assert isinstance(rejection, Refused)
    assert rejection.reason is Reason.RECOVERING
    world.run_for(LEASE_S / 2 + 0.2)
    outcome = proceed_with_failover(world)
    assert isinstance(outcome, Applied)
    assert outcome.count == 6


# Limits and edge cases.


def test_a_truncated_proceed_command_raises_the_alarm_again_for_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = settled_world()
    # A command can name only so many executors. Lower that limit to three.
    record_bytes = len("e1") + len("e1-1") + 32  # the name, the incarnation and overhead
    monkeypatch.setattr(mass_failure, "GIVEN_UP_BYTES_MAX", 3 * record_bytes)
    world.partition(*executor_range(1, 9))
    world.run_for(2 * LEASE_S)
    for still_silent in (6, 3, 0):
        assert is_holding(world)
        outcome = proceed_with_failover(world)
        assert isinstance(outcome, Applied)
        assert outcome.count == 3
        world.run_for(seconds=1)
        assert len(world.namespace.executors) == still_silent + 3  # three were never partitioned
    assert world.namespace.info.mass_failure is None


def test_an_expiry_proposed_before_the_alarm_still_completes() -> None:
    world = settled_world()
    world.partition(*executor_range(1, 7))
    world.run_for(LEASE_S - 2)
    # The leader closes a lease when it proposes the expiry. This proposal got no outcome.
    world.soft_state.leases.close("e1", "e1-1")
    world.run_for(LONG_OUTAGE_S)
    assert is_holding(world)
    assert set(world.namespace.executors) == set(executor_range(2, 12))


def test_the_same_outage_gives_the_same_commands() -> None:
    def commands_of_one_run() -> list[Command]:
        world = settled_world()
        world.partition(*executor_range(1, 6))
        world.run_for(2 * LEASE_S)
        proceed_with_failover(world)
        world.run_for(seconds=5)
        return [entry.command for entry in world.command_log]

    assert commands_of_one_run() == commands_of_one_run()


def test_a_namespace_without_executors_raises_no_alarm() -> None:
    world = World(executors=0, shards=4)
    controller = Controller(world.state, world.now)
    assert controller.step(world.state, world.now, WALL_MS).commands == ()


def test_an_outage_right_after_a_lease_increase_is_held() -> None:
    world = settled_world(policy=replace(NO_BALANCING, mass_failure_hold_s=None))
    world.apply_command(
        cmd.set_policy(replace(world.namespace.info.policy, lease_ttl_s=6 * LEASE_S))
    )
    world.partition(*executor_range(1, 6))
    since = world.now
    world.run_for(LEASE_EXPIRY_S + 1)
    assert is_holding(world)
    world.run_for(12 * LEASE_S)
    assert world.shards_moved_since(since) == []


def test_neither_silence_nor_a_later_crash_storm_leaves_strikes() -> None:
    """In a crash storm, half of the executors crash together, so no shard is to blame."""
    world = settled_world()
    world.partition(*executor_range(1, 6))
    world.run_for(2 * LEASE_EXPIRY_S)
    assert is_holding(world)
    world.heal_partition(*executor_range(1, 6))
    world.run_for(LEASE_EXPIRY_S)
    for name in executor_range(1, 6):
        world.crash(name)
        # The new process reports that the old one exited, so the crash is known at once.
        world.executors[name].restart(is_proven_dead=True)
    world.run_for(seconds=5)
    assert not world.namespace.strikes


def test_a_namespace_without_shards_has_no_hold():
    world = World(executors=3, shards=0, kind=NamespaceKind.OPEN).run_for(seconds=3)
    world.crash("e1", "e2", "e3")
    world.run_for(seconds=2 * LEASE_EXPIRY_S)
    assert (world.namespace.info.mass_failure, dict(world.namespace.executors)) == (None, {})
