"""The leader wakes the keys that are due, at a pace that leaves room for callers' new keys."""

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wakes import Wake
from coordinator.core.moves.decisions import wake_places, wakes
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_with

DUE_MS = 5_000


def sleeping(count, *, executors=2, max_shards=10_000, **limits):
    policy = Policy(max_shards=max_shards, **limits)
    state = state_with(executors=executors, shards=0, policy=policy, kind=NamespaceKind.OPEN)
    namespace = namespace_of(state)
    namespace.load_wakes((f"k{number}", Wake(DUE_MS + number // 500)) for number in range(count))
    return state, namespace, SoftState(namespace, 0.0)


def woken(state, soft, now, at_ms=DUE_MS):
    planned = wakes.plan_wakes(namespace_of(state), soft, now, at_ms)
    return sum(apply_ok(state, command).count for command in planned)


def test_a_key_wakes_at_its_time_and_not_before():
    state, namespace, soft = sleeping(1)
    assert wakes.next_key_wake(namespace, soft, 1.0, DUE_MS - 2_000) == 3.0
    assert (woken(state, soft, 2.999, DUE_MS - 1), woken(state, soft, 3.0)) == (0, 1)
    assert "k0" in namespace.temporary
    assert wakes.next_key_wake(namespace, soft, 3.0, DUE_MS) is None


def test_a_wave_slows_down_while_its_shards_wait_for_their_start():
    state, _, soft = sleeping(1_000)
    counts = [woken(state, soft, now) for now in (0.0, 0.1, wakes.INTERVAL_S)]
    assert counts == [2 * wakes.STARTS_PER_EXECUTOR, 0, wakes.KEYS_MIN]


def test_keys_stay_asleep_without_room_or_an_open_executor():
    state, _, soft = sleeping(5, max_shards=2)
    assert [woken(state, soft, now) for now in (0.0, 1.0)] == [1, 0]
    state, _, soft = sleeping(5, executors=1)
    apply_ok(state, cmd.cordon("e1"))
    assert woken(state, soft, 0.0) == 0


LIMITS = [{"max_shards": 100}, {"max_shards_per_executor": 100}]


@pytest.mark.parametrize("limit", LIMITS)
def test_a_wave_leaves_a_tenth_of_the_places_to_callers(limit):
    state, _, soft = sleeping(500, executors=1, **limit)
    assert [woken(state, soft, now) for now in (0.0, 1.0)] == [90, 0]


@pytest.mark.parametrize("limit", LIMITS)
def test_wakes_keep_a_share_if_callers_hold_most_places(limit):
    state, _, soft = sleeping(500, executors=1, **limit)
    keys = tuple(f"called {number}" for number in range(92))
    apply_ok(state, commands.DeclareShards(namespace=cmd.NS, keys=keys))
    assign_shards(state, *((key, "e1") for key in keys))
    assert [woken(state, soft, now) for now in (0.0, 1.0)] == [6, 0]
    assert woken(state, soft, wake_places.WOKEN_S) > 0


def test_a_limit_on_memory_alone_holds_no_wake_back():
    state, _, soft = sleeping(50, max_memory_per_executor=10**9)
    assert woken(state, soft, 0.0) == 50


@pytest.mark.parametrize("limit", ["max_shards", "max_shards_per_executor"])
@pytest.mark.parametrize(("due", "count"), [(9, 9), (10, 5)])
def test_due_keys_that_all_fit_in_a_small_fleet_wake_together(limit, due, count):
    state, _, soft = sleeping(due, executors=1, **{limit: 10})
    assert woken(state, soft, 0.0) == count
