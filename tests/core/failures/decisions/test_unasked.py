"""The leader retires a shard that keeps failing to start, once nobody asks for it.

`World` runs the real controller against simulated executors. `run` also does what the API does: it
records each failed start with the executor's timeouts, and any lookups.
"""

from dataclasses import replace

import pytest

from coordinator.core.failures.decisions import unasked
from coordinator.core.failures.trackers.unasked import FailingKeys, has_never_started
from coordinator.core.model.shard import Cause, Strike, StrikeKind
from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wakes import Wake
from coordinator.core.rules.poison import add_strike
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, epoch_of, namespace_of, state_with
from tests.core.controller_world import TICK_S, World

KEY = "typo"


def world_with_key(*, fails_on=("e1", "e2"), keys=(KEY,), is_temporary=True):
    world = World(executors=2, shards=2, kind=NamespaceKind.OPEN).run_until_settled()
    for name in fails_on:
        world.executors[name].fails_to_start = set(keys)
    apply_ok(world.state, replace(cmd.declare_shards(*keys), are_temporary=is_temporary))
    return world


def run(world, seconds, *, idle_s=0.0, new_s=0.0, is_asked=False):
    for _ in range(round(seconds / TICK_S)):
        failing = world.soft_state.failing_keys
        for name, executor in world.executors.items():
            for key in executor.fails_to_start & world.namespace.owned(name).keys():
                shard = world.namespace.shards[key]
                failing.record_failure(
                    world.namespace, shard, world.now, idle_timeout_s=idle_s, new_timeout_s=new_s
                )
        failing.record_lookups([KEY] if is_asked else [], world.now)
        world.tick()
    return KEY in world.namespace.shards


@pytest.mark.parametrize("timeouts", [{"idle_s": 30}, {"new_s": 30}, {"idle_s": 600, "new_s": 30}])
def test_it_ends_one_timeout_after_the_last_lookup(timeouts):
    world = world_with_key()
    assert run(world, 60, is_asked=True, **timeouts)
    assert run(world, 28, **timeouts)
    assert not run(world, 6, **timeouts)
    assert not world.soft_state.failing_keys


def test_one_that_has_worked_needs_an_idle_timeout():
    world = world_with_key(fails_on=()).run_until_settled()
    owner = world.owners[KEY]
    for executor in world.executors.values():
        executor.fails_to_start = {KEY}
    world.stop_and_leave(owner)
    assert run(world, 60, new_s=5)
    assert not run(world, 60, idle_s=5, new_s=5)


def test_one_that_works_on_another_executor_stays():
    world = world_with_key(fails_on=("e1",), keys=(KEY, "b", "c", "d"))
    run(world, 2, new_s=5)
    assert world.soft_state.failing_keys
    run(world, 30, new_s=5)
    assert len(world.namespace.shards) == 6
    assert not world.soft_state.failing_keys


@pytest.mark.parametrize("command", [cmd.declare_shards(KEY), cmd.pin(KEY, "e1"), cmd.park(KEY)])
def test_an_operators_action_keeps_it(command):
    world = world_with_key()
    run(world, 3, new_s=10)
    apply_ok(world.state, command)
    assert run(world, 60, new_s=10)


def test_an_automatic_park_ends_too():
    world = world_with_key()
    for number in range(60):  # other starts work
        apply_ok(world.state, cmd.declare_shards(f"k{number}"))
        run(world, 0.5, new_s=10, is_asked=True)
    assert world.namespace.shards[KEY].is_auto_parked
    assert not run(world, 15, new_s=10)


def test_one_that_may_crash_its_executors_stays():
    world = world_with_key()
    run(world, 20, new_s=1, is_asked=True)
    world.run_until(lambda _: world.owners[KEY] is None, within_s=5)
    known, shard = world.soft_state.failing_keys[KEY], world.namespace.shards[KEY]
    known.failed_epoch = shard.epoch
    crashed = add_strike(shard, Strike(kind=StrikeKind.CRASH, executor="e1", at_ms=0))
    assert unasked._is_due(shard, known, world.now + 5)
    assert not unasked._is_due(crashed, known, world.now + 5)


def test_many_end_in_consecutive_steps(monkeypatch):
    monkeypatch.setattr(unasked, "PARKS_MAX", 2)
    world = world_with_key(keys=[f"k{number}" for number in range(20)])
    run(world, 25, new_s=20)
    assert len(world.namespace.shards) == 2


def test_a_failure_without_timeouts_withdraws_them():
    failing, namespace = FailingKeys(), world_with_key().namespace
    shard = namespace.shards[KEY]
    failing.record_failure(namespace, shard, 0.0, idle_timeout_s=5, new_timeout_s=0)
    failing.record_failure(namespace, shard, 1.0, idle_timeout_s=0, new_timeout_s=0)
    assert not failing


@pytest.mark.parametrize("evidence", ["wake", "clean stop"])
def test_a_key_that_has_run_before_stays(evidence):
    world = world_with_key()
    if evidence == "wake":
        world.namespace.wakes.load([(KEY, Wake(1))], world.namespace.shards)
    else:
        world.namespace.clean_stops.epochs[KEY] = 0
    assert run(world, 25, new_s=20)


def test_a_later_leader_knows_that_a_key_has_never_started_until_an_assignment_ends_otherwise():
    state = state_with(executors=2, shards=1)
    namespace, failed = namespace_of(state), [("0", epoch_of(state, "0"))]
    ack = cmd.acknowledge(namespace.shards["0"].executor, failed=failed)
    apply_ok(state, replace(ack, never_started=("0",)))
    assign_shards(state, ("0", "e2"))
    assert has_never_started(namespace, namespace.shards["0"])
    apply_ok(state, cmd.close_incarnation("e2"))
    assert not has_never_started(namespace, namespace.shards["0"])


@pytest.mark.parametrize(("can_replicate", "still_ends"), [(True, False), (False, True)])
def test_the_replicated_state_overrules_the_leader_once_it_has_the_record(
    can_replicate, still_ends
):
    failing, namespace = FailingKeys(), world_with_key().namespace
    options = {"idle_timeout_s": 0, "new_timeout_s": 5, "can_replicate": can_replicate}
    first = namespace.shards[KEY].replace(cause=Cause.PLACED)
    assert failing.record_failure(namespace, first, 0.0, **options) == can_replicate
    # An owner has been lost since, and may have run the shard.
    assert not failing.record_failure(namespace, first.replace(cause=Cause.LOST), 1.0, **options)
    assert (KEY in failing) == still_ends
