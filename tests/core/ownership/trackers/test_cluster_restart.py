"""`RestartGuard` detects old journals after a restart of all nodes.

A journal is a node's stored Raft log. If all nodes restart from old copies, the cluster has lost
entries without knowing it. The guard therefore *holds* back assignments for one lease (10.1 s with
clock error) and looks for *evidence*: an epoch, incarnation, lease or cursor that only lost entries
can explain. Evidence starts a recovery.

`check_heartbeat` returns whether the lease may be renewed, and `guard.evidence` describes the
evidence, or is empty.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model import ownership_history
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.ownership.decisions.ignored_assignments import plan_ignored_assignments
from coordinator.core.ownership.trackers.cluster_restart import (
    CHECK_S,
    IGNORED_HEARTBEATS,
    RestartGuard,
)
from coordinator.core.state.claims import clock_epoch
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    close_claim_window,
    epoch_of,
    namespace_of,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS, executor_profile
from tests.core.controller_world import LEASE_EXPIRY_S, WALL_MS
from tests.core.heartbeat_fields import new_heartbeat, with_fields
from tests.core.heartbeats import reported_epochs

RECOVER = commands.RecoverCluster(cluster_id="2", epoch_base=1, at_ms=1, outdated_id="cluster")
"""Starts a recovery, because the cluster with the ID "cluster" has been serving from old logs."""


AFTER_HOLD = 11.0
"""A time just after the end of a hold that began at time 0."""


def state_and_guard_after_restart():
    """Return a state and a guard whose hold began at time 0.

    e1 owns shard "0" under epoch 1,000 and e2 owns "1" under 1,001, so 1,002 was never issued.
    """
    state, guard = state_with(executors=2, shards=2), RestartGuard(has_journal=True)
    guard.begin(state, now=0.0)
    return state, guard


def heartbeat_of_e1(state, **changes):
    """A heartbeat during the hold in which e1 reports shard "0" under its current epoch.

    `changes` are fields of the heartbeat. `last_held` has the epochs of the shards that were
    stopped after a lost lease, and `lease_ttl_s` is the length of the executor's last lease.
    """
    usual = new_heartbeat(
        executor="e1",
        incarnation="e1-1",
        sequence=1,
        joining=False,
        profile=executor_profile(),
        shards=reported_epochs({"0": epoch_of(state, "0")}),
        received_at=1.0,
        at_ms=WALL_MS,
    )
    return with_fields(usual, **changes)


def test_a_node_holds_without_a_time_limit_until_it_knows_whether_its_peers_restarted_too():
    assert RestartGuard(has_journal=True).holds(NS, now=1e6)


def test_assignments_and_planning_wait_for_one_lease():
    state, guard = state_and_guard_after_restart()
    # The hold ends at 10.1 s.
    assert guard.holds(NS, now=10.09)
    assert guard.holds_any(now=10.09)
    assert not guard.holds(NS, now=10.11)
    assert not guard.holds_any(now=10.11)
    # Leases granted at -5 s have expired by 10 s, but the controller acts only after the hold.
    controller = Controller(state, now=-5.0, paused_until=guard.hold_ends)
    assert not controller.step(state, now=10.0, at_ms=0).commands
    assert controller.step(state, now=10.2, at_ms=0).commands


def test_there_is_no_hold_once_the_node_trusts_its_state_to_be_current():
    _, guard = state_and_guard_after_restart()

    guard.trust()
    assert not guard.holds(NS, now=0.0)


@pytest.mark.parametrize(
    ("changes", "evidence"),
    [
        ({}, ""),
        ({"executor": "new", "joining": True, "shards": None}, ""),
        ({"last_held": {"1": 2**53 - 1}}, ""),  # too high for any cluster to have issued
        ({"last_held": {"1": 9_999}}, "reports epoch 9999 of shard '1'"),
        (
            {"shards": reported_epochs({"new": 1_002})},
            "reports epoch 1002 of shard 'new'",
        ),
        (
            {"shards": reported_epochs({"1": 1_002})},
            "reports epoch 1002 of shard '1'",
        ),
        ({"incarnation": "later", "shards": {}}, "has an unknown incarnation"),
        ({"lease_ttl_s": 60.0, "shards": {}, "last_held": {"0": 1_000}}, "has a lease of 60 s"),
        ({"lease_ttl_s": 60.0}, "has a lease of 60 s"),
    ],
)
def test_a_heartbeat_is_renewed_unless_it_is_evidence_of_lost_entries(changes, evidence):
    state, guard = state_and_guard_after_restart()
    # `evidence` is the expected description, and "" means that the heartbeat is no evidence.
    for _ in range(2):  # a retry gets the same result
        is_renewed = guard.check_heartbeat(namespace_of(state), heartbeat_of_e1(state, **changes))
        assert is_renewed == (not evidence)
    assert guard.evidence(state).removeprefix(f"executor e1 of {NS} ") == evidence


def move_shard(state):
    apply_ok(state, cmd.move_shard("0", target="e2"))
    acknowledge_release(state, "0")


def retire_shard(state):
    apply_ok(state, cmd.retire("0"))
    acknowledge_release(state, "0")


def retire_and_declare_again(state):
    retire_shard(state)
    apply_ok(state, cmd.declare_shards("0"))


def park_shard(state):
    apply_ok(state, cmd.park("0"))
    acknowledge_release(state, "0")


def recreate_namespace(state):
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=2))
    close_claim_window(state)


@pytest.mark.parametrize("is_stopping", [True, False])
@pytest.mark.parametrize(
    "end_ownership",
    [move_shard, retire_shard, retire_and_declare_again, park_shard, recreate_namespace],
)
def test_an_ownership_that_ended_before_the_restart_is_no_evidence(end_ownership, is_stopping):
    """e1 still reports shard "0": as running if its stop hangs, or else in `last_held`."""
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    guard = RestartGuard(has_journal=True)
    if is_stopping:
        late_heartbeat = heartbeat_of_e1(state)
    else:
        late_heartbeat = heartbeat_of_e1(state, shards={}, last_held={"0": epoch_of(state, "0")})
    end_ownership(state)
    guard.begin(state, now=0.0)
    assert guard.check_heartbeat(namespace_of(state), late_heartbeat)
    assert not guard.evidence(state)


@pytest.mark.parametrize(
    ("executor", "history_size", "is_evidence"),
    [("e1", 100, False), ("e2", 100, True), ("e1", 2, False), ("e1", 1, False)],
    ids=["the former owner", "another executor", "two records kept", "one record kept"],
)
def test_an_epoch_issued_since_the_restart_is_evidence_only_if_another_executor_reports_it(
    executor, history_size, is_evidence, monkeypatch
):
    """Shard "0" ran on e1, so only a report from e2 is evidence.

    The ownership history keeps the newest `history_size` changes of owner. The smaller sizes drop
    the record that e1 got the shard, and its report must still be no evidence.
    """
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", history_size)
    state = state_without_executors(shards=2, kind=NamespaceKind.OPEN)
    guard = RestartGuard(has_journal=True)
    guard.begin(state, now=0.0)
    for name in ("e1", "e2"):
        apply_ok(state, cmd.join(name))
    assign_shards(state, ("0", "e1"), ("1", "e2"))
    late_heartbeat = heartbeat_of_e1(state, executor=executor, incarnation=f"{executor}-1")
    retire_shard(state)
    guard.check_heartbeat(namespace_of(state), late_heartbeat)
    assert bool(guard.evidence(state)) == is_evidence


def test_a_lost_epoch_is_evidence_although_a_new_entry_has_reused_it():
    state, guard = state_and_guard_after_restart()
    lost_epoch_report = heartbeat_of_e1(state, shards=reported_epochs({"1": state.next_epoch}))
    # The restart of e2 assigns shard "1" again, under the epoch that e1 reports for it.
    apply_ok(state, cmd.join("e2", incarnation="e2-2", predecessor_dead="e2-1"))
    assert epoch_of(state, "1") == lost_epoch_report.body.shards["1"].epoch
    assert not guard.check_heartbeat(namespace_of(state), lost_epoch_report)


def test_an_epoch_above_the_owners_is_evidence_on_a_node_that_caught_up_late():
    state, guard = state_with(executors=2, shards=2), RestartGuard(has_journal=True)
    lost_epoch_report = heartbeat_of_e1(state, shards=reported_epochs({"1": state.next_epoch}))
    # A new entry uses up the lost epoch before the guard begins, so the epoch counter is past it.
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    guard.begin(state, now=0.0)
    assert not guard.check_heartbeat(
        namespace_of(state), with_fields(lost_epoch_report, incarnation="e1-2")
    )


@pytest.mark.parametrize(("ahead", "is_evidence"), [(-5, False), (5, True), (1 << 30, False)])
def test_in_a_claim_window_only_an_epoch_slightly_ahead_is_evidence(ahead, is_evidence):
    """An epoch behind the counter is known, and one far ahead of it is from another cluster."""
    state = state_without_executors(shards=2, is_recovering=True)
    guard = RestartGuard(has_journal=True)
    guard.begin(state, now=0.0)
    guard.check_heartbeat(
        namespace_of(state), heartbeat_of_e1(state, last_held={"1": state.next_epoch + ahead})
    )
    assert bool(guard.evidence(state)) == is_evidence


def test_an_expired_lease_from_before_a_policy_change_is_no_evidence():
    state, guard = state_and_guard_after_restart()
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=8.0)))
    expired = heartbeat_of_e1(
        state, lease_ttl_s=60.0, shards={}, last_held={"0": epoch_of(state, "0")}
    )
    assert guard.check_heartbeat(namespace_of(state), expired)
    # The same lease is evidence if the executor still runs shards under it.
    assert not guard.check_heartbeat(namespace_of(state), heartbeat_of_e1(state, lease_ttl_s=60.0))


def test_an_executor_is_not_renewed_until_it_has_listed_its_shards_once():
    state, guard = state_and_guard_after_restart()
    namespace, without_list = namespace_of(state), heartbeat_of_e1(state, shards=None)
    assert not guard.check_heartbeat(namespace, without_list)
    assert guard.check_heartbeat(namespace, heartbeat_of_e1(state))
    assert guard.check_heartbeat(namespace, without_list)


def test_an_assignment_that_never_starts_gets_a_new_epoch_without_a_recovery():
    state, guard = state_and_guard_after_restart()
    # e1 may have released "0" in a lost entry, and would then never start it under that epoch.
    # It reports no shards in IGNORED_HEARTBEATS heartbeats after the hold.
    other_epoch = epoch_of(state, "1")
    for _ in range(IGNORED_HEARTBEATS):
        assert not plan_ignored_assignments(guard, WALL_MS)
        assert guard.check_heartbeat(
            namespace_of(state), heartbeat_of_e1(state, shards={}, received_at=AFTER_HOLD)
        )
    assert not guard.evidence(state)
    for command in plan_ignored_assignments(guard, WALL_MS):
        apply_ok(state, command)
    # The new epoch is derived from the wall clock, so it exceeds any lost epoch.
    assert epoch_of(state, "0") > clock_epoch(WALL_MS)
    assert epoch_of(state, "1") == other_epoch


def test_an_unreported_shard_in_a_handoff_gets_no_new_epoch():
    state, guard = state_and_guard_after_restart()
    apply_ok(state, cmd.move_shard("0", target="e2"))
    for _ in range(IGNORED_HEARTBEATS):
        assert guard.check_heartbeat(
            namespace_of(state), heartbeat_of_e1(state, shards={}, received_at=AFTER_HOLD)
        )
    assert not guard.evidence(state)
    assert not plan_ignored_assignments(guard, WALL_MS)
    assert not guard.ignored  # the assignments that were never started


@pytest.mark.parametrize(("revisions_ahead", "is_evidence"), [(0, False), (1, True)])
def test_a_cursor_beyond_the_current_revision_is_evidence(revisions_ahead, is_evidence):
    state, guard = state_and_guard_after_restart()
    revision = namespace_of(state).revision + revisions_ahead
    guard.check_cursor(namespace_of(state), revision)
    assert bool(guard.evidence(state)) == is_evidence
    # A revision is ambiguous if lost entries may have used its number too.
    assert guard.is_ambiguous(state, revision, now=1.0) == is_evidence
    assert guard.is_ambiguous(state, revision, now=1.0, read_at=-0.1) == is_evidence
    assert not guard.is_ambiguous(state, revision, now=1.0, read_at=0.5)


def test_requests_count_as_evidence_only_for_a_limited_time_after_the_hold():
    state, guard = state_and_guard_after_restart()
    assert guard.is_checking(state, now=CHECK_S)
    assert not guard.is_checking(state, now=LEASE_EXPIRY_S + CHECK_S + 1)


def test_only_the_first_recovery_takes_effect_and_it_ends_the_search_for_evidence():
    state, guard = state_and_guard_after_restart()
    guard.check_cursor(namespace_of(state), namespace_of(state).revision + 1)
    assert guard.evidence(state)
    # `created` says whether the command replaced the cluster with a new one.
    assert apply_ok(state, RECOVER).created
    assert not apply_ok(state, replace(RECOVER, cluster_id="3")).created
    assert not guard.evidence(state)
    assert not guard.is_checking(state, now=1.0)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("epoch", "is_evidence"), [(4_000, False), (6_000, True)])
def test_a_standby_takes_only_epochs_from_after_its_restore_as_evidence(
    epoch, is_evidence, is_late
):
    """A late executor arrives after the claim window, at a node that has seen no heartbeat."""
    state, guard = state_without_executors(shards=2), RestartGuard(has_journal=True)
    guard.observe(state, now=0.0)
    guard.begin(state, now=0.0)
    state.next_epoch = 5_000  # a restore first raises the floor above the other cluster's epochs
    restore = commands.BeginRestore(
        namespace=NS,
        kind=NamespaceKind.FIXED,
        shard_count=2,
        policy=Policy(),
        pause=None,
        by="",
        at_ms=1,
        makes_standby=True,
    )
    apply_ok(state, restore)
    apply_ok(state, commands.EndRestore(namespace=NS, by="", at_ms=1))
    if is_late:
        guard.observe(state, now=1.0)
        close_claim_window(state)
        guard.observe(state, now=AFTER_HOLD)
    heartbeat = heartbeat_of_e1(state, shards={}, last_held={"0": epoch}, received_at=AFTER_HOLD)
    guard.check_heartbeat(namespace_of(state), heartbeat)
    assert bool(guard.evidence(state)) == is_evidence
