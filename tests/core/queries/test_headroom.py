"""`headroom_without` predicts whether the remaining executors can take the load of a drain.

The result has their mean utilisation before and after, the highest acceptable mean (`mark`), and an
`overload` message that is empty if the drain is safe. `state_with(executors, shards)` deals shards
to e1, e2, ... in turn, and each executor has a capacity of 1.
"""

import pytest

from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.queries.headroom import Headroom, headroom_without
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    balancer_policy,
    namespace_of,
    start_handoff,
    state_with,
    state_without_executors,
)

NOW = 100.0


def soft_state_of(state: ClusterState, **loads: float) -> SoftState:
    """A soft state in which each executor has reported the given load for each shard."""
    soft = Controller(state, 0.0).soft_state(namespace_of(state), 0.0)
    for executor, record in namespace_of(state).executors.items():
        owned = list(namespace_of(state).owned(executor))
        soft.leases.renew(executor, record.incarnation, 10.0, NOW)
        for at in (NOW - 2.0, NOW):
            soft.loads.record_loads(
                executor, dict.fromkeys(owned, loads.get(executor, 0.0)), owned, at
            )
    return soft


def headroom_of(state: ClusterState, *removed: str, **loads: float) -> Headroom:
    """The headroom after draining `removed`, with declared capacities.

    `e1=0.2` means that each shard of e1 has a load of 0.2.
    """
    soft = soft_state_of(state, **loads)
    soft.reports.declared_capacity.update(namespace_of(state).executors)
    return headroom_without(namespace_of(state), soft, set(removed), NOW)


def test_an_undeclared_capacity_gives_no_verdict() -> None:
    # Unlike `headroom_of`, this does not mark the executors' capacities as declared.
    state = state_with(executors=3, shards=6)
    result = headroom_without(
        namespace_of(state), soft_state_of(state, e1=0.45, e2=0.3, e3=0.3), {"e1"}, NOW
    )
    assert (result.mark, result.overload) == (None, "")


def test_drained_load_goes_to_the_remaining_executors() -> None:
    result = headroom_of(state_with(executors=3, shards=6), "e1", e1=0.2, e2=0.1, e3=0.1)
    # `shards`, `load` and `pinned` describe what e1 holds. `executors` and `capacity` describe what
    # remains.
    assert (result.shards, result.executors, result.capacity, result.pinned) == (2, 2, 2.0, 0)
    assert result.load == pytest.approx(0.4)
    assert result.mean_before == pytest.approx(0.8 / 3)
    assert result.mean_after == pytest.approx(0.4)
    assert (result.mark, result.overload) == (1.0, "")


def test_overload_means_exceeding_the_high_mark_or_capacity() -> None:
    loads = {"e1": 0.45, "e2": 0.3, "e3": 0.3}
    assert headroom_of(state_with(executors=3, shards=6), "e1", **loads).overload == (
        "its 2 shards would bring the 2 remaining executors from 70% to 105% of their"
        " capacity, above 100%"
    )
    # The policy's `high_mark` replaces the default limit of 100 %, in either direction.
    marked = state_with(executors=3, shards=6, policy=balancer_policy(high_mark=1.2))
    assert headroom_of(marked, "e1", **loads).overload == ""
    low = state_with(executors=3, shards=6, policy=balancer_policy(high_mark=0.5))
    assert headroom_of(low, "e1", e1=0.2, e2=0.2, e3=0.2).overload.endswith("above 50%")


def test_loads_in_another_unit_have_no_limit_without_a_mark() -> None:
    # Loads far above the capacity of 1 are taken to be in another unit, such as requests.
    result = headroom_of(state_with(executors=2, shards=4), "e1", e1=300.0, e2=20.0)
    assert (result.mark, result.overload) == (None, "")
    marked = state_with(executors=2, shards=4, policy=balancer_policy(high_mark=500.0))
    assert "above 50000%" in headroom_of(marked, "e1", e1=300.0, e2=20.0).overload


def test_draining_the_last_executor_is_an_overload_only_if_it_has_shards() -> None:
    result = headroom_of(state_with(executors=1, shards=2), "e1")
    assert (result.executors, result.mean_after) == (0, 0.0)
    assert result.overload == "no other executor can take its 2 shards"
    assert headroom_of(state_with(executors=2, shards=0), "e1", "e2").overload == ""
    outcome = headroom_of(state_without_executors(shards=2), "e1")
    assert (outcome.shards, outcome.mean_before, outcome.overload) == (0, 0.0, "")


def test_unavailable_executors_add_no_capacity() -> None:
    state = state_with(executors=3, shards=6)
    apply_ok(state, cmd.cordon("e2"))
    assert headroom_of(state, "e1").executors == 1
    apply_ok(state, cmd.drain("e3"))
    assert headroom_of(state, "e1").overload == "no other executor can take its 2 shards"


def test_consecutive_drains_do_not_share_spare_capacity() -> None:
    state = state_with(executors=4, shards=4)
    loads = {"e1": 0.3, "e2": 0.3, "e3": 0.3, "e4": 0.3}
    result = []
    for name in ("e1", "e2", "e3"):
        result.append(headroom_of(state, name, **loads))
        apply_ok(state, cmd.drain(name))  # nothing has moved yet when the next one is ordered
    # The total load of 1.2 falls on three, two and then one executor.
    assert [item.mean_after for item in result] == pytest.approx([0.4, 0.6, 1.2])
    assert [bool(item.overload) for item in result] == [False, False, True]


def test_a_cordoned_executor_keeps_its_load() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.cordon("e3"))
    assert headroom_of(state, "e1", e1=0.3, e2=0.3, e3=0.3).mean_after == pytest.approx(0.6)


def test_a_moving_shard_counts_toward_its_target() -> None:
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    assert headroom_of(state, "e1").shards == 1
    assert headroom_of(state, "e2").shards == 3


def test_only_shards_both_on_and_pinned_to_the_drained_executor_count_as_pinned() -> None:
    state = state_with(executors=2, shards=4, policy=Policy())
    # e1 owns shards 0 and 2. Only shard 0 counts.
    apply_ok(state, cmd.pin("0", "e1"))
    apply_ok(state, cmd.pin("2", "e2"))
    apply_ok(state, cmd.move_shard("1", target="e1"))
    assert headroom_of(state, "e1").pinned == 1
