"""`headroom_without` predicts whether the remaining executors can take the load of a drain.

The result has their mean utilisation before and after, the highest acceptable mean (`mark`), and an
`overload` message that is empty if the drain is safe. `state_with` gives the shards "0", "1", … to
the executors e1, e2, … in turn, and each executor has a capacity of 1.
"""

import pytest

from coordinator.core.controller.controller import Controller
from coordinator.core.queries.headroom import Headroom, headroom_without
from coordinator.core.queries.status import recent_load
from coordinator.core.state_machine import ClusterState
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
HEARTBEAT_INTERVAL_S = 2.0


def predict_drain(
    state: ClusterState,
    *drained: str,
    load_per_shard: dict[str, float] | None = None,
    are_capacities_declared: bool = True,
) -> Headroom:
    """Predict a drain on a new leader, to which every executor has just reported its loads.

    `load_per_shard` gives, by executor, the load of each of its shards. The default is 0.
    """
    namespace = namespace_of(state)
    soft = Controller(state, now=0.0).soft_state(namespace, now=0.0)
    for executor, record in namespace.executors.items():
        soft.leases.renew(executor, record.incarnation, ttl_s=10.0, received_at=NOW)
        owned = list(namespace.owned(executor))
        loads = dict.fromkeys(owned, (load_per_shard or {}).get(executor, 0.0))
        for reported_at in (NOW - HEARTBEAT_INTERVAL_S, NOW):
            soft.loads.record_loads(executor, loads, owned, reported_at)
    if are_capacities_declared:
        soft.reports.declared_capacity.update(namespace.executors)
    return headroom_without(namespace, soft, set(drained), NOW)


def test_no_overload_is_predicted_if_executors_have_not_declared_their_capacity() -> None:
    state = state_with(executors=3, shards=6)
    loads = {"e1": 0.45, "e2": 0.3, "e3": 0.3}
    result = predict_drain(state, "e1", load_per_shard=loads, are_capacities_declared=False)
    assert (result.mark, result.overload) == (None, "")


def test_drained_load_goes_to_the_remaining_executors() -> None:
    state = state_with(executors=3, shards=6)
    result = predict_drain(state, "e1", load_per_shard={"e1": 0.2, "e2": 0.1, "e3": 0.1})
    # `shards`, `load` and `pinned` describe what e1 holds. `executors` and `capacity` describe what
    # remains.
    assert (result.shards, result.pinned) == (2, 0)
    assert result.load == pytest.approx(0.4)
    assert (result.executors, result.capacity) == (2, 2.0)
    assert result.mean_before == pytest.approx(0.8 / 3)
    assert result.mean_after == pytest.approx(0.4)
    assert (result.mark, result.overload) == (1.0, "")


def test_overload_means_exceeding_the_high_mark_or_capacity() -> None:
    loads = {"e1": 0.45, "e2": 0.3, "e3": 0.3}
    unmarked = state_with(executors=3, shards=6)
    assert predict_drain(unmarked, "e1", load_per_shard=loads).overload == (
        "its 2 shards would bring the 2 remaining executors from 70% to 105% of their"
        " capacity, above 100%"
    )
    # The policy's `high_mark` replaces the default limit of 100 %, in either direction.
    marked = state_with(executors=3, shards=6, policy=balancer_policy(high_mark=1.2))
    assert predict_drain(marked, "e1", load_per_shard=loads).overload == ""
    low = state_with(executors=3, shards=6, policy=balancer_policy(high_mark=0.5))
    light_loads = {"e1": 0.2, "e2": 0.2, "e3": 0.2}
    assert predict_drain(low, "e1", load_per_shard=light_loads).overload.endswith("above 50%")


def test_loads_in_another_unit_have_no_limit_without_a_mark() -> None:
    # Loads far above the capacity of 1 are taken to be in another unit, such as requests.
    loads = {"e1": 300.0, "e2": 20.0}
    result = predict_drain(state_with(executors=2, shards=4), "e1", load_per_shard=loads)
    assert (result.mark, result.overload) == (None, "")
    # A `high_mark` in that unit sets a limit. The message shows 500 times the capacity in percent.
    marked = state_with(executors=2, shards=4, policy=balancer_policy(high_mark=500.0))
    assert "above 50000%" in predict_drain(marked, "e1", load_per_shard=loads).overload


def test_draining_the_last_executor_is_an_overload_only_if_it_has_shards() -> None:
    result = predict_drain(state_with(executors=1, shards=2), "e1")
    assert (result.executors, result.mean_after) == (0, 0.0)
    assert result.overload == "no other executor can take its 2 shards"
    assert predict_drain(state_with(executors=2, shards=0), "e1", "e2").overload == ""


def test_draining_an_unknown_executor_of_an_empty_fleet_is_no_overload() -> None:
    result = predict_drain(state_without_executors(shards=2), "e1")
    assert (result.shards, result.mean_before, result.overload) == (0, 0.0, "")


def test_unavailable_executors_add_no_capacity() -> None:
    state = state_with(executors=3, shards=6)
    apply_ok(state, cmd.cordon("e2"))
    assert predict_drain(state, "e1").executors == 1
    apply_ok(state, cmd.drain("e3"))
    assert predict_drain(state, "e1").overload == "no other executor can take its 2 shards"


def test_consecutive_drains_do_not_share_spare_capacity() -> None:
    state = state_with(executors=4, shards=4)
    loads = {"e1": 0.3, "e2": 0.3, "e3": 0.3, "e4": 0.3}
    results = []
    for name in ("e1", "e2", "e3"):
        results.append(predict_drain(state, name, load_per_shard=loads))
        apply_ok(state, cmd.drain(name))  # nothing has moved yet when the next drain starts
    # The total load of 1.2 falls on three, two and then one executor.
    assert [item.mean_after for item in results] == pytest.approx([0.4, 0.6, 1.2])
    assert [bool(item.overload) for item in results] == [False, False, True]


def test_a_cordoned_executor_keeps_its_load() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.cordon("e3"))
    result = predict_drain(state, "e1", load_per_shard={"e1": 0.3, "e2": 0.3, "e3": 0.3})
    assert result.mean_after == pytest.approx(0.6)


def test_a_moving_shard_counts_toward_its_target() -> None:
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    assert predict_drain(state, "e1").shards == 1
    assert predict_drain(state, "e2").shards == 3


def test_only_shards_both_on_and_pinned_to_the_drained_executor_count_as_pinned() -> None:
    state = state_with(executors=2, shards=4)
    # Shard 0 counts. Shard 2 is on e1 but pinned elsewhere, and the unpinned 1 is moving to e1.
    apply_ok(state, cmd.pin("0", "e1"))
    apply_ok(state, cmd.pin("2", "e2"))
    apply_ok(state, cmd.move_shard("1", target="e1"))
    assert predict_drain(state, "e1").pinned == 1


def test_a_recent_rise_gives_a_warning_but_no_refusal() -> None:
    state = state_with(executors=3, shards=2)
    namespace = namespace_of(state)
    soft = Controller(state, now=0.0).soft_state(namespace, now=0.0)
    soft.reports.declared_capacity.update(namespace.executors)
    for executor, record in namespace.executors.items():
        soft.leases.renew(executor, record.incarnation, ttl_s=10.0, received_at=NOW)
        owned = list(namespace.owned(executor))
        for at in range(2, 101, 2):
            soft.loads.record_loads(executor, dict.fromkeys(owned, 0.9 * (at > 60)), owned, at)
    result = headroom_without(namespace, soft, {"e1", "e3"}, NOW)
    assert result.overload == ""
    assert result.recent_after == pytest.approx(1.8, abs=0.1)
    assert "of their capacity, above 100%" in result.recent_overload
    assert headroom_without(namespace, soft, {"e1"}, NOW).recent_overload == ""
    assert recent_load(namespace, soft, "e1", NOW) == pytest.approx(0.9, abs=0.01)
    assert recent_load(namespace, soft, "e3", NOW) == 0
    assert recent_load(namespace, soft, "e1", NOW + 60) is None
