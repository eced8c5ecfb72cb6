"""Detection of shards that run without ownership, with no false alarms.

A *stray* is a shard that an executor reports but does not own. It is *confirmed* once it has been
reported for two heartbeat intervals (4 s by default), so that a report that merely crossed a
handoff does not count. The leader then commits `NoteStrays`, which records an event and names the
`other` executor that runs the shard, if any. `soft.reports.keys` has all keys that each executor
last listed.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. The shard "x" does not exist. `World` runs the real controller
against simulated executors in virtual time.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from coordinator.core.ownership.decisions.strays import NOTED_MAX, find_strays, plan_strays
from coordinator.core.ownership.trackers.strays import STRAYS_MAX, StrayTracker
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import AT_MS
from tests.core.controller_world import ReportedShard, World, fast_balancing_policy
from tests.core.heartbeats import reported_epochs

SHORT_TIMEOUTS = fast_balancing_policy(
    Policy(lease_ttl_s=4.0, heartbeat_interval_s=1.0, handoff=HandoffPolicy(release_timeout_s=2.0)),
    mode=BalancerMode.OFF,
)


EPOCH = 7
CONFIRMED_AT = 14.0
"""When a stray that was first reported at 10 s is confirmed."""


def stray_report(*keys: str, epoch: int = EPOCH) -> dict[str, ReportedShard]:
    return reported_epochs(dict.fromkeys(keys, epoch))


def confirmed_strays(
    state: ClusterState, tracker: StrayTracker, now: float
) -> list[tuple[str, str, int]]:
    """The (executor, key, epoch) of each stray that is confirmed at `now`."""
    return list(tracker.confirmed(namespace_of(state), now))


# Confirming strays in StrayTracker.


def test_a_stray_is_confirmed_after_two_intervals() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    tracker.record_report("e1", stray_report("x"), at=10.0)
    assert confirmed_strays(state, tracker, now=10.0) == []
    tracker.record_report("e1", stray_report("x"), at=13.9)
    assert confirmed_strays(state, tracker, now=13.9) == []
    tracker.record_report("e1", stray_report("x"), at=14.0)
    assert confirmed_strays(state, tracker, now=14.0) == [("e1", "x", EPOCH)]


def test_a_clean_report_resets_the_timer() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    for at, strays in ((10.0, stray_report("x")), (12.0, {}), (14.0, stray_report("x"))):
        tracker.record_report("e1", strays, at)
    assert confirmed_strays(state, tracker, now=14.0) == []
    assert len(tracker) == 1  # still suspected


def test_another_epoch_resets_the_timer() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    tracker.record_report("e1", stray_report("x", epoch=EPOCH), at=10.0)
    tracker.record_report("e1", stray_report("x", epoch=EPOCH + 1), at=14.0)
    assert confirmed_strays(state, tracker, now=14.0) == []


def test_a_heartbeat_without_shards_repeats_the_last_report() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    tracker.record_report("e1", stray_report("x"), at=10.0)
    tracker.repeat_report("e1", at=14.0)
    tracker.repeat_report("e2", at=14.0)  # it has no report to repeat
    assert confirmed_strays(state, tracker, now=14.0) == [("e1", "x", EPOCH)]


def test_invalid_keys_are_ignored() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    for at in (10.0, 14.0):
        # Only the last key is valid: a key has 1 to 256 bytes and no line break.
        tracker.record_report("e1", stray_report("", "a\nb", "x" * 257, "x" * 256), at)
    assert confirmed_strays(state, tracker, now=14.0) == [("e1", "x" * 256, EPOCH)]


def test_reports_expire_after_one_lease() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    for at in (10.0, 14.0):
        tracker.record_report("e1", stray_report("x"), at)
    assert confirmed_strays(state, tracker, now=24.0) == [("e1", "x", EPOCH)]
    assert confirmed_strays(state, tracker, now=24.1) == []


def test_a_shard_owned_by_now_is_not_a_stray() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    for at in (10.0, 14.0):
        tracker.record_report("e1", stray_report("0", "1"), at)
    # e1 owns "0", so only "1" is a stray.
    assert confirmed_strays(state, tracker, now=14.0) == [("e1", "1", EPOCH)]


def test_a_leader_stall_does_not_confirm_a_stray() -> None:
    state, tracker = state_with(executors=2, shards=2), StrayTracker()
    tracker.record_report("e1", stray_report("x"), at=10.0)
    # The leader itself did not run for 20 s, so only 1 s counts between the two reports.
    tracker.add_pause(20.0)
    tracker.record_report("e1", stray_report("x"), at=31.0)
    assert confirmed_strays(state, tracker, now=31.0) == []


def test_a_removed_executor_is_forgotten() -> None:
    tracker = StrayTracker()
    tracker.record_report("e1", stray_report("x"), at=10.0)
    tracker.forget("e1")
    assert len(tracker) == 0


def test_tracked_strays_are_bounded() -> None:
    tracker = StrayTracker()
    tracker.record_report("e1", stray_report("x"), at=10.0)
    tracker.record_report("e2", stray_report(*map(str, range(STRAYS_MAX))), at=10.0)
    assert len(tracker) == STRAYS_MAX
    # The room that e1 frees goes to the stray of e2 that did not fit.
    tracker.record_report("e1", {}, at=11.0)
    tracker.record_report("e2", stray_report(*map(str, range(STRAYS_MAX))), at=12.0)
    assert len(tracker) == STRAYS_MAX


# Events.


def soft_state_with_strays(state: ClusterState, **keys_by_executor: list[str]) -> SoftState:
    """A soft state in which these strays are confirmed at `CONFIRMED_AT`."""
    soft = SoftState(namespace_of(state), now=0.0)
    for executor, keys in keys_by_executor.items():
        for at in (10.0, CONFIRMED_AT):
            soft.strays.record_report(executor, stray_report(*keys), at)
    return soft


def test_the_owner_is_named_as_the_other_holder_only_if_it_reports_the_shard() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.move_shard("0", target="e2"))  # e1 owns it until it acknowledges the stop
    soft = soft_state_with_strays(state, e2=["0"])
    (stray,) = find_strays(namespace_of(state), soft, CONFIRMED_AT)
    assert stray.other is None
    soft.reports.keys["e1"] = ("0",)
    (stray,) = find_strays(namespace_of(state), soft, CONFIRMED_AT)
    assert stray.other == "e1"


def test_the_other_holder_is_found_for_each_shard() -> None:
    state = state_with(executors=2, shards=6)
    soft = soft_state_with_strays(state, e2=["0", "2", "4"])
    soft.reports.keys["e1"] = ("0", "4")
    result = {
        stray.key: stray.other for stray in find_strays(namespace_of(state), soft, CONFIRMED_AT)
    }
    assert result == {"0": "e1", "2": None, "4": "e1"}


def test_two_strays_of_an_unowned_shard_name_each_other() -> None:
    state = state_with(executors=2, shards=2)
    soft = soft_state_with_strays(state, e1=["x"], e2=["x"])
    strays = find_strays(namespace_of(state), soft, CONFIRMED_AT)
    assert [(stray.executor, stray.other) for stray in strays] == [("e1", "e2"), ("e2", "e1")]


def test_each_stray_is_reported_once_in_bounded_commands() -> None:
    state = state_with(executors=2, shards=2)
    soft = soft_state_with_strays(state, e1=[f"x{number}" for number in range(NOTED_MAX + 1)])
    counts = []
    for _ in range(3):
        for command in plan_strays(namespace_of(state), soft, CONFIRMED_AT, AT_MS):
            assert isinstance(command, commands.NoteStrays)
            counts.append(apply_ok(state, command).count)
    # One command holds at most NOTED_MAX strays. The third round had nothing left to report.
    assert counts == [NOTED_MAX, 1]
    events = [
        event for event in namespace_of(state).events if event.kind is EventKind.SHARD_HELD_ASTRAY
    ]
    assert events[0].executor == "e1"
    assert events[0].detail == f"held under epoch {EPOCH}"


# With simulated executors.


def test_a_shard_that_runs_after_its_release_is_reported_once_by_each_leader() -> None:
    world = World(executors=3, shards=6, policy=SHORT_TIMEOUTS).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].keeps_running = {key}  # it acknowledges the stop all the same
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_until_settled()
    world.run_for(seconds=4)
    (event,) = [
        event for event in world.namespace.events if event.kind is EventKind.SHARD_DOUBLE_OWNED
    ]
    assert (event.shard, event.executor, event.target) == (key, "e1", "e2")
    # While the stray persists, the same leader does not report it again.
    world.run_for(seconds=10)
    assert len(world.leader_commands(commands.NoteStrays)) == 1
    # A new leader reports it again.
    world.elect_leader()
    world.run_for(seconds=6)
    assert len(world.leader_commands(commands.NoteStrays)) == 2
    # Once the executor stops the shard, the stray is gone.
    world.executors["e1"].keeps_running = set()
    world.run_for(seconds=3)
    assert find_strays(world.namespace, world.soft_state, world.now) == []


def test_a_stop_that_outlasts_its_lease_is_reported() -> None:
    world = World(executors=3, shards=6, policy=SHORT_TIMEOUTS).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_until(lambda w: bool(w.leader_commands(commands.NoteStrays)), within_s=20)
    assert world.owners[key] == "e2"
    (command,) = world.leader_commands(commands.NoteStrays)
    assert [(stray.key, stray.executor) for stray in command.strays] == [(key, "e1")]


def apply_harmless_event(world: World, rng: random.Random) -> None:
    """Apply a random event that must not produce a stray."""
    executor = rng.choice(list(world.executors.values()))
    key = rng.choice(sorted(world.namespace.shards))
    match rng.randrange(7):
        case 0:
            # If its death is proven, the new incarnation need not wait for the old lease.
            executor.restart(is_proven_dead=rng.random() < 0.5)
        case 1:
            executor.is_partitioned = not executor.is_partitioned
        case 2:
            world.elect_leader()
        case 3 if executor.is_alive:
            executor.crash(world.now)
        case 4:
            executor.fails_to_start ^= {key}  # breaks or repairs the start of this shard
        case _:
            world.state.apply(cmd.move_shard(key, target=executor.name))


@pytest.mark.heavy
@pytest.mark.parametrize("first_seed", range(4))
def test_handoffs_restarts_losses_and_elections_raise_no_false_alarm(first_seed: int) -> None:
    for seed in range(first_seed, 24, 4):
        rng = random.Random(seed)
        handoff = HandoffPolicy(warmup=seed % 2 == 0)
        world = World(executors=4, shards=8, policy=replace(SHORT_TIMEOUTS, handoff=handoff))
        for executor in world.executors.values():
            executor.restarts_after_s = rng.choice((0.3, 6.0))
        world.run_for(seconds=7)
        world.loss_rng = rng if seed % 3 == 0 else None  # some runs also lose commands
        for _ in range(40):
            apply_harmless_event(world, rng)
            world.run_for(seconds=rng.choice((0.1, 0.3, 1.0, 2.0)))
        assert world.leader_commands(commands.NoteStrays) == [], seed
