"""Detecting old journals after a restart of all nodes, and recovering from them."""

from dataclasses import replace

import pytest

from coordinator.core import commands as c
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.restart import plan_ignored_assignments
from coordinator.core.model import ownership_history
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling
from coordinator.core.tracking.claims import rejected_claims
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.restart import CHECK_S, IGNORED_HEARTBEATS, RestartGuard
from tests.core.builders import (
    NS,
    applied,
    assign,
    close_window,
    create,
    declare,
    empty,
    epoch,
    fleet,
    join,
    move,
    namespace_of,
    park,
    profile,
    refused,
    release,
    retire,
    set_policy,
)
from tests.core.controller_world import WALL_MS, ReportedShard, World, settled
from tests.core.rules.test_force_new_cluster import claim

RECOVER = c.RecoverCluster(cluster_id="2", epoch_base=1, at_ms=1, outdated_id="cluster")
CLOSE = c.CloseWindow(namespace=NS, created_revision=1, at_ms=1)


def restarted():
    state, guard = fleet(2, 2), RestartGuard(has_journal=True)
    guard.begin(state, 0.0)
    return state, guard


def build_heartbeat(state, **changes):
    usual = Heartbeat(
        executor="e1",
        incarnation="e1-1",
        sequence=1,
        joining=False,
        profile=profile(),
        shards={"0": ReportedShard(epoch(state), None)},
        received_at=1.0,
        at_ms=WALL_MS,
    )
    return replace(usual, **changes)


def test_assignments_and_planning_wait_for_one_lease():
    state, guard = restarted()
    assert RestartGuard(has_journal=True).holds(NS, 1e6)
    assert [guard.holds(NS, 10.09), guard.holds_any(10.09)] == [True, True]
    assert [guard.holds(NS, 10.11), guard.holds_any(10.11)] == [False, False]
    controller = Controller(state, -5.0, paused_until=guard.hold_ends)
    assert not controller.step(state, 10.0, 0).commands
    assert controller.step(state, 10.2, 0).commands
    guard.trust()
    assert not guard.holds(NS, 0.0)


@pytest.mark.parametrize(
    ("changes", "evidence"),
    [
        ({}, ""),
        ({"executor": "new", "joining": True, "shards": None}, ""),
        ({"last_held": {"1": 2**53 - 1}}, ""),
        ({"last_held": {"1": 9_999}}, "reports epoch 9999 of shard '1'"),
        ({"shards": {"new": ReportedShard(1_002, None)}}, "reports epoch 1002 of shard 'new'"),
        ({"shards": {"1": ReportedShard(1_002, None)}}, "reports epoch 1002 of shard '1'"),
        ({"incarnation": "later", "shards": {}}, "has an unknown incarnation"),
        ({"lease_s": 60.0, "shards": {}, "last_held": {"0": 1_000}}, "has a lease of 60 s"),
        ({"lease_s": 60.0}, "has a lease of 60 s"),
    ],
)
def test_a_heartbeat_from_a_later_history_is_not_renewed(changes, evidence):
    state, guard = restarted()
    for _ in range(2):
        assert guard.check_heartbeat(namespace_of(state), build_heartbeat(state, **changes)) == (
            not evidence
        )
    assert guard.evidence(state).removeprefix(f"executor e1 of {NS} ") == evidence


def moved(state):
    applied(state, move("0", "e2"))
    release(state)


def retired(state):
    applied(state, retire("0"))
    release(state)


def retired_and_declared_again(state):
    retired(state)
    applied(state, declare("0"))


def parked(state):
    applied(state, park("0"))
    release(state)


def namespace_recreated(state):
    applied(state, c.DeleteNamespace(namespace=NS, force=True))
    applied(state, create(NamespaceKind.FIXED, 2))
    close_window(state)


@pytest.mark.parametrize("is_stopping", [True, False])
@pytest.mark.parametrize(
    "ended", [moved, retired, retired_and_declared_again, parked, namespace_recreated]
)
def test_a_run_that_ended_before_the_restart_is_no_evidence(ended, is_stopping):
    state, guard = fleet(2, 2, kind=NamespaceKind.OPEN), RestartGuard(has_journal=True)
    late = (
        build_heartbeat(state)
        if is_stopping
        else build_heartbeat(state, shards={}, last_held={"0": epoch(state)})
    )
    ended(state)
    guard.begin(state, 0.0)
    assert guard.check_heartbeat(namespace_of(state), late)
    assert not guard.evidence(state)


@pytest.mark.parametrize(
    ("executor", "kept", "is_evidence"),
    [("e1", 100, False), ("e2", 100, True), ("e1", 2, False), ("e1", 1, False)],
)
def test_a_run_that_began_and_ended_since_the_restart_is_no_evidence(
    executor, kept, is_evidence, monkeypatch
):
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", kept)
    state, guard = empty(2, kind=NamespaceKind.OPEN), RestartGuard(has_journal=True)
    guard.begin(state, 0.0)
    for name in ("e1", "e2"):
        applied(state, join(name))
    assign(state, ("0", "e1"), ("1", "e2"))
    late = build_heartbeat(state, executor=executor, incarnation=f"{executor}-1")
    retired(state)
    guard.check_heartbeat(namespace_of(state), late)
    assert bool(guard.evidence(state)) == is_evidence


def test_a_lost_epoch_is_evidence_although_a_new_entry_has_reused_it():
    state, guard = restarted()
    lost = build_heartbeat(state, shards={"1": ReportedShard(state.next_epoch, None)})
    applied(state, join("e2", "e2-2", dead="e2-1"))
    assert epoch(state, "1") == lost.shards["1"].epoch
    assert not guard.check_heartbeat(namespace_of(state), lost)


def test_a_node_that_caught_up_late_sees_an_epoch_above_the_owners():
    state, guard = fleet(2, 2), RestartGuard(has_journal=True)
    lost = build_heartbeat(state, shards={"1": ReportedShard(state.next_epoch, None)})
    applied(state, join("e1", "e1-2", dead="e1-1"))
    guard.begin(state, 0.0)
    assert not guard.check_heartbeat(namespace_of(state), replace(lost, incarnation="e1-2"))


@pytest.mark.parametrize(("ahead", "is_evidence"), [(-5, False), (5, True), (1 << 30, False)])
def test_claims_from_another_cluster_are_no_evidence(ahead, is_evidence):
    state, guard = empty(2, is_recovering=True), RestartGuard(has_journal=True)
    guard.begin(state, 0.0)
    guard.check_heartbeat(
        namespace_of(state), build_heartbeat(state, last_held={"1": state.next_epoch + ahead})
    )
    assert bool(guard.evidence(state)) == is_evidence


def test_an_expired_lease_from_before_a_policy_change_is_no_evidence():
    state, guard = restarted()
    applied(state, set_policy(Policy(lease_ttl_s=8.0)))
    expired = build_heartbeat(state, lease_s=60.0, shards={}, last_held={"0": epoch(state)})
    assert guard.check_heartbeat(namespace_of(state), expired)
    assert not guard.check_heartbeat(namespace_of(state), build_heartbeat(state, lease_s=60.0))


def test_an_executor_must_list_its_shards_once():
    state, guard = restarted()
    heartbeats = [
        build_heartbeat(state, shards=None),
        build_heartbeat(state),
        build_heartbeat(state, shards=None),
    ]
    assert [guard.check_heartbeat(namespace_of(state), heartbeat) for heartbeat in heartbeats] == [
        False,
        True,
        True,
    ]


def test_an_assignment_that_never_starts_gets_a_new_epoch_without_a_recovery():
    state, guard = restarted()
    other = epoch(state, "1")
    for _ in range(IGNORED_HEARTBEATS):
        assert not plan_ignored_assignments(guard, WALL_MS)
        assert guard.check_heartbeat(
            namespace_of(state), build_heartbeat(state, shards={}, received_at=11.0)
        )
    assert not guard.evidence(state)
    for command in plan_ignored_assignments(guard, WALL_MS):
        applied(state, command)
    assert epoch(state) > WALL_MS // 1000 << 20
    assert epoch(state, "1") == other


def test_an_assignment_that_is_being_released_need_not_start():
    state, guard = restarted()
    applied(state, move("0", "e2"))
    for _ in range(IGNORED_HEARTBEATS):
        assert guard.check_heartbeat(
            namespace_of(state), build_heartbeat(state, shards={}, received_at=11.0)
        )
    assert not guard.evidence(state)
    assert not guard.ignored


def test_a_restart_allows_only_one_recovery_and_only_for_a_while():
    state, guard = restarted()
    for ahead in (0, 1):
        guard.check_cursor(namespace_of(state), namespace_of(state).revision + ahead)
        assert guard.is_ambiguous(state, namespace_of(state).revision + ahead, 1.0) == bool(ahead)
        assert bool(guard.evidence(state)) == bool(ahead)
    assert guard.is_checking(state, CHECK_S)
    assert not guard.is_checking(state, CHECK_S + 11.0)
    assert applied(state, RECOVER).created
    assert not applied(state, replace(RECOVER, cluster_id="3")).created
    assert not guard.evidence(state)
    assert not guard.is_checking(state, 1.0)


def test_a_sealed_window_accepts_no_claims_and_renews_only_owned_shards():
    state = fleet(2, 2)
    for command in (RECOVER, CLOSE, replace(CLOSE, only_seals=True)):
        applied(state, command)
        assert namespace_of(state).info.window
    refused(state, claim("e1", "1", 9_999))
    assert refused(state, replace(join("e9"), claimed=9_999)).cause == "expired"
    late = build_heartbeat(
        state, shards={"0": ReportedShard(epoch(state), None), "1": ReportedShard(9_999, None)}
    )
    soft = Controller(state, 0.0).soft_state(namespace_of(state), 0.0)
    assert soft.validate_heartbeat(namespace_of(state), late) is None
    assert rejected_claims(namespace_of(state), late) == ["1"]


def test_a_stored_owner_that_is_running_stops_before_the_claimant_starts():
    world = settled(World())
    key = min(world.namespace.owned("e1"))
    world.apply_command(RECOVER)
    world.members["e2"].last_held[key] = 9_999
    world.run(9.0).members["e1"].is_cut_off = True
    assert world.run_until(lambda w: w.runs(key) == ["e2"], 12.0) > 10.0


def test_ever_higher_claims_neither_prolong_the_window_nor_exhaust_epochs():
    world = settled(World())
    world.apply_command(RECOVER)
    for _ in range(21):
        ceiling = epoch_ceiling(WALL_MS + round(world.now * 1000))
        world.members["e2"].last_held |= {"0": ceiling, "1": 2**53 - 1}
        world.run(1.0)
    assert world.namespace.info.window is None
    assert len(world.sent(c.RaiseEpochFloor)) == 1
    assert world.state.next_epoch < ceiling + EPOCH_MARGIN
