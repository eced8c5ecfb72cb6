"""The executor, shard and balance statistics that the leader computes from its soft state, `soft`.

The leader's term begins at `NOW`. `state_with` gives the shards "0", "1", … to the executors e1,
e2, … in turn. In a balance status, `figures` describes the present balance and `bound` the best
possible one. `hashed` is the balance that static hashing would give, both by `modulo` and on a
consistent-hash `ring`.
"""

from collections.abc import Callable

import pytest

from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.model.policy import BalanceBy
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.status import (
    all_executor_stats,
    executor_stats,
    load_ranks,
    shard_stats,
)
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy, namespace_of, start_handoff, state_with
from tests.core.controller_world import balance_status
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state, reported_loads


def report_loads(state: ClusterState, soft: SoftState, load_of: Callable[[str], float]) -> None:
    """Record a heartbeat of each executor at `NOW`, with the loads of its shards."""
    namespace = namespace_of(state)
    for executor in namespace.executors:
        shards = reported_loads({key: load_of(key) for key in namespace.owned(executor)})
        record_heartbeat(namespace, soft, build_heartbeat(executor, shards=shards))


def test_executor_stats_count_moving_load_at_its_target() -> None:
    state = state_with(executors=2, shards=4)
    soft = new_soft_state(state)
    report_loads(state, soft, load_of=lambda _key: 1.0)
    start_handoff(state, "0", target="e2")
    status = all_executor_stats(namespace_of(state), soft, NOW + 3)
    # The query for one executor agrees with that for all.
    for name, expected in status.items():
        assert executor_stats(namespace_of(state), soft, name, NOW + 3) == expected
    # e1 still owns the moving shard, but its load already counts for e2.
    assert (status["e1"].shard_count, status["e2"].incoming_count) == (2, 1)
    assert (status["e1"].load, status["e2"].load) == pytest.approx((1.0, 3.0))
    assert status["e1"].heartbeat_age_s == 3.0
    # The heartbeats carried no measurements of the process, such as its event loop lag.
    assert status["e1"].process is None


def test_shard_stats_show_load_and_cooldown() -> None:
    state = state_with(executors=1, shards=2)
    soft = new_soft_state(state)
    record_heartbeat(namespace_of(state), soft, build_heartbeat(shards=reported_loads({"0": 2.0})))
    # A cooldown is the time for which the balancer leaves a shard in place after a move.
    soft.balancer.start_cooldown("0", seconds=30, now=NOW)
    measured, unmeasured = (shard_stats(soft, key, NOW + 10) for key in ("0", "1"))
    assert measured.load == pytest.approx(2.0)
    # The first report counts as one heartbeat interval of 2 s.
    assert measured.measured_s == pytest.approx(2.0)
    assert measured.cooldown_left_s == 20.0
    assert (unmeasured.load, unmeasured.measured_s, unmeasured.cooldown_left_s) == (None, 0.0, 0.0)


def test_balance_status_describes_the_reported_loads() -> None:
    state = state_with(executors=3, shards=6)
    soft = new_soft_state(state)
    report_loads(state, soft, load_of=lambda key: 1.0 + int(key))
    status = balance_status(namespace_of(state), soft, NOW, AT_MS)
    assert status.figures.total == pytest.approx(21.0)  # 1 + 2 + ... + 6
    assert (status.figures.hottest, status.figures.coldest) == ("e3", "e1")  # 3 + 6 and 1 + 4
    assert set(status.capacities) == {"e1", "e2", "e3"}
    # "listening" means that the new leader is still collecting loads.
    assert (status.unmeasured, status.in_flight, status.skipped) == (0, 0, "listening")


def test_balance_status_counts_the_load_but_not_the_capacity_of_a_draining_executor() -> None:
    state = state_with(executors=3, shards=6)
    soft = new_soft_state(state)
    report_loads(state, soft, load_of=lambda key: 1.0 + int(key))
    apply_ok(state, cmd.drain("e1"))
    drained = balance_status(namespace_of(state), soft, NOW, AT_MS)
    assert drained.hashed is not None
    assert drained.hashed.modulo.total == drained.hashed.ring.total == pytest.approx(21.0)
    assert drained.bound.level == pytest.approx(10.5)  # shared by e2 and e3 alone
    assert set(drained.loads) == {"e1", "e2", "e3"}
    apply_ok(state, cmd.close_incarnation("e1"))
    assert set(balance_status(namespace_of(state), soft, NOW, AT_MS).loads) == {"e2", "e3"}


def test_balance_status_reports_stale_loads() -> None:
    """The status is stale while too few loads are known to balance by load."""
    state = state_with(executors=3, shards=6, policy=balancer_policy(by=BalanceBy.LOAD))
    soft = new_soft_state(state)
    assert balance_status(namespace_of(state), soft, NOW, AT_MS).skipped == "stale_data"
    report_loads(state, soft, load_of=lambda _key: 1.0)
    assert balance_status(namespace_of(state), soft, NOW, AT_MS).skipped != "stale_data"


def test_an_executor_that_is_removed_while_the_planner_input_is_collected_is_omitted() -> None:
    state = state_with(executors=3, shards=6)
    soft = new_soft_state(state)
    collecting = build_planner_input(namespace_of(state), soft, NOW)
    # The input is collected in slices. Run only the first.
    next(collecting)
    apply_ok(state, cmd.close_incarnation("e3"))
    assert {executor.name for executor in run_to_completion(collecting).executors} == {"e1", "e2"}


def test_a_query_does_not_hash_a_large_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    # A query computes the hash baseline for at most `HASHED_MAX` shards. This fleet has six.
    monkeypatch.setattr("coordinator.core.queries.status.HASHED_MAX", 5)
    state = state_with(executors=3, shards=6)
    assert balance_status(namespace_of(state), new_soft_state(state), NOW, AT_MS).hashed is None


def test_loads_that_differ_only_by_rounding_have_the_same_rank():
    low, equal, high = load_ranks([0.3, 0.1 + 0.2, 0.30001])
    assert low == equal < high
