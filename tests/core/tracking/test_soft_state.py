"""A namespace's soft state follows its policy and is freed with it.

The `Controller` keeps one `SoftState` per namespace. `state_with` builds a replicated state with
one namespace. `NOW` is a time on the leader's monotonic clock, and `AT_MS` one on the wall clock.
"""

from itertools import pairwise

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.loads.table import FREE_MAX
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy, namespace_of, state_with
from tests.core.command_builders import NS
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, reported_loads


def test_a_policy_change_reaches_smoothing_and_budget() -> None:
    state = state_with(executors=1, shards=1)
    controller = Controller(state, NOW)
    apply_ok(state, cmd.set_policy(balancer_policy(smoothing_horizon_s=7.0, move_budget_ratio=0.5)))
    controller.step(state, NOW, AT_MS)
    soft = controller.soft_state(namespace_of(state), NOW)
    # These are the period over which loads are smoothed, and the share of shards that may move.
    assert (soft.loads.horizon_s, soft.balancer.budget.ratio) == (7.0, 0.5)


def test_a_recreated_namespace_gets_a_new_soft_state() -> None:
    state = state_with(executors=1, shards=1)
    controller = Controller(state, NOW)
    before = controller.soft_state(namespace_of(state), NOW)
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace())
    assert controller.soft_state(namespace_of(state), NOW + 1) is not before


def test_the_controller_is_idle_after_its_only_namespace_is_deleted() -> None:
    state = state_with(executors=1, shards=1)
    controller = Controller(state, NOW)
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    step = controller.step(state, NOW, AT_MS)
    # With no namespace left, the step has no commands and sleeps for the idle interval of 1 s.
    assert (step.commands, step.wake_at) == ((), NOW + 1.0)


def test_soft_state_is_freed_in_slices() -> None:
    shards = 2 * FREE_MAX  # one slice frees the loads of at most `FREE_MAX` shards
    state = state_with(executors=1, shards=shards)
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    loads = {str(number): 1.0 for number in range(shards)}
    record_heartbeat(namespace_of(state), soft, build_heartbeat(shards=reported_loads(loads)))
    assert len(soft.loads) == shards
    # `free` is a generator that yields after each slice, so that it never blocks for long.
    left_after_slice = [len(soft.loads) for _ in controller.free()]
    assert len(soft.loads) == len(soft.reports.keys) == 0
    freed_per_slice = [before - after for before, after in pairwise([shards, *left_after_slice])]
    assert max(freed_per_slice) == FREE_MAX
    assert not [*controller.free()]  # nothing is left to free
