"""Detecting old journals after a restart of all nodes, and recovering from them.

A journal is a node's stored Raft log. If all nodes restart from old copies, the cluster has lost
entries without knowing it. `RestartGuard` therefore *holds* back assignments for one lease (10.1 s
with clock error) and looks for *evidence*: an epoch, incarnation, lease or cursor that only lost
entries can explain. Evidence starts a recovery (`RECOVER`), which opens a *claim window*: a period
in which the leader rebuilds ownership from what executors report.

`check_heartbeat` returns whether the lease may be renewed. A heartbeat's `last_held` has the epochs
of shards that were stopped after a lost lease. A *run* is one ownership of a shard.

`guard.evidence(state)` describes the evidence found, and is empty if there is none. `guard.ignored`
has the assignments that their executors never started. `apply_ok` and `expect_refusal` apply a
command and assert that outcome, `epoch(state)` is the epoch of shard "0", and `release`
acknowledges its stop. The last two tests use `World`, which simulates a leader and its executors
(`members`) in virtual time.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.restart import plan_ignored_assignments
from coordinator.core.model import ownership_history
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling
from coordinator.core.tracking.claims import rejected_claims
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.restart import CHECK_S, IGNORED_HEARTBEATS, RestartGuard
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    close_claim_window,
    epoch_of,
    expect_refusal,
    namespace_of,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS, executor_profile
from tests.core.controller_world import WALL_MS, ReportedShard, World

RECOVER = commands.RecoverCluster(cluster_id="2", epoch_base=1, at_ms=1, outdated_id="cluster")
CLOSE = commands.CloseWindow(namespace=NS, created_revision=1, at_ms=1)


def restart_cluster():
    """Return a state and a guard whose hold began at time 0.

    e1 owns shard "0" under epoch 1,000 and e2 owns "1" under 1,001, so 1,002 was never issued.
    """
    state, guard = state_with(executors=2, shards=2), RestartGuard(has_journal=True)
    guard.begin(state, now=0.0)
    return state, guard


def build_heartbeat(state, **changes):
    """A heartbeat during the hold in which e1 reports shard "0" under its current epoch."""
    usual = Heartbeat(
        executor="e1",
        incarnation="e1-1",
        sequence=1,
        joining=False,
        profile=executor_profile(),
        shards={"0": ReportedShard(epoch=epoch_of(state, "0"), load=None)},
        received_at=1.0,
        at_ms=WALL_MS,
    )
    return replace(usual, **changes)


def test_assignments_and_planning_wait_for_one_lease():
    state, guard = restart_cluster()
    # Until a node knows whether its peers restarted too, it holds without a time limit.
    assert RestartGuard(has_journal=True).holds(NS, now=1e6)
    # The hold ends at 10.1 s.
    assert guard.holds(NS, now=10.09)
    assert guard.holds_any(now=10.09)
    assert not guard.holds(NS, now=10.11)
    assert not guard.holds_any(now=10.11)
    # Leases granted at -5 s have expired by 10 s, but the controller acts only after the hold.
    controller = Controller(state, -5.0, paused_until=guard.hold_ends)
    assert not controller.step(state, now=10.0, at_ms=0).commands
    assert controller.step(state, now=10.2, at_ms=0).commands
    # Once the node accepts its state as current, there is no hold at any time.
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
            {"shards": {"new": ReportedShard(epoch=1_002, load=None)}},
            "reports epoch 1002 of shard 'new'",
        ),
        (
            {"shards": {"1": ReportedShard(epoch=1_002, load=None)}},
            "reports epoch 1002 of shard '1'",
        ),
        ({"incarnation": "later", "shards": {}}, "has an unknown incarnation"),
        ({"lease_s": 60.0, "shards": {}, "last_held": {"0": 1_000}}, "has a lease of 60 s"),
        ({"lease_s": 60.0}, "has a lease of 60 s"),
    ],
)
def test_a_heartbeat_is_renewed_unless_it_is_evidence_of_lost_entries(changes, evidence):
    state, guard = restart_cluster()
    # `evidence` is the expected description, and "" means that the heartbeat is no evidence.
    for _ in range(2):  # a retry gets the same result
        is_renewed = guard.check_heartbeat(namespace_of(state), build_heartbeat(state, **changes))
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
    "end_run", [move_shard, retire_shard, retire_and_declare_again, park_shard, recreate_namespace]
)
def test_a_run_that_ended_before_the_restart_is_no_evidence(end_run, is_stopping):
    """e1 still reports shard "0": as running if its stop hangs, or else in `last_held`."""
    state, guard = (
        state_with(executors=2, shards=2, kind=NamespaceKind.OPEN),
        RestartGuard(has_journal=True),
    )
    late_heartbeat = (
        build_heartbeat(state)
        if is_stopping
        else build_heartbeat(state, shards={}, last_held={"0": epoch_of(state, "0")})
    )
    end_run(state)
    guard.begin(state, now=0.0)
    assert guard.check_heartbeat(namespace_of(state), late_heartbeat)
    assert not guard.evidence(state)


@pytest.mark.parametrize(
    ("executor", "history_size", "is_evidence"),
    [("e1", 100, False), ("e2", 100, True), ("e1", 2, False), ("e1", 1, False)],
)
def test_a_run_since_the_restart_is_evidence_only_if_another_executor_reports_it(
    executor, history_size, is_evidence, monkeypatch
):
    """Shard "0" ran on e1, so only a report from e2 is evidence.

    The ownership history is bounded, and a run that was dropped from it is no evidence.
    """
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", history_size)
    state, guard = (
        state_without_executors(shards=2, kind=NamespaceKind.OPEN),
        RestartGuard(has_journal=True),
    )
    guard.begin(state, now=0.0)
    for name in ("e1", "e2"):
        apply_ok(state, cmd.join(name))
    assign_shards(state, ("0", "e1"), ("1", "e2"))
    late_heartbeat = build_heartbeat(state, executor=executor, incarnation=f"{executor}-1")
    retire_shard(state)
    guard.check_heartbeat(namespace_of(state), late_heartbeat)
    assert bool(guard.evidence(state)) == is_evidence


def test_a_lost_epoch_is_evidence_although_a_new_entry_has_reused_it():
    state, guard = restart_cluster()
    lost_epoch_report = build_heartbeat(
        state, shards={"1": ReportedShard(epoch=state.next_epoch, load=None)}
    )
    # The restart of e2 assigns shard "1" again, under the epoch that e1 reports for it.
    apply_ok(state, cmd.join("e2", incarnation="e2-2", predecessor_dead="e2-1"))
    assert epoch_of(state, "1") == lost_epoch_report.shards["1"].epoch
    assert not guard.check_heartbeat(namespace_of(state), lost_epoch_report)


def test_an_epoch_above_the_owners_is_evidence_on_a_node_that_caught_up_late():
    state, guard = state_with(executors=2, shards=2), RestartGuard(has_journal=True)
    lost_epoch_report = build_heartbeat(
        state, shards={"1": ReportedShard(epoch=state.next_epoch, load=None)}
    )
    # A new entry uses up the lost epoch before the guard begins, so the epoch counter is past it.
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    guard.begin(state, now=0.0)
    assert not guard.check_heartbeat(
        namespace_of(state), replace(lost_epoch_report, incarnation="e1-2")
    )


@pytest.mark.parametrize(("ahead", "is_evidence"), [(-5, False), (5, True), (1 << 30, False)])
def test_in_a_claim_window_only_an_epoch_slightly_ahead_is_evidence(ahead, is_evidence):
    """An epoch behind the counter is known, and one far ahead of it is from another cluster."""
    state, guard = (
        state_without_executors(shards=2, is_recovering=True),
        RestartGuard(has_journal=True),
    )
    guard.begin(state, now=0.0)
    guard.check_heartbeat(
        namespace_of(state), build_heartbeat(state, last_held={"1": state.next_epoch + ahead})
    )
    assert bool(guard.evidence(state)) == is_evidence


def test_an_expired_lease_from_before_a_policy_change_is_no_evidence():
    state, guard = restart_cluster()
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=8.0)))
    expired = build_heartbeat(state, lease_s=60.0, shards={}, last_held={"0": epoch_of(state, "0")})
    assert guard.check_heartbeat(namespace_of(state), expired)
    # The same lease is evidence if the executor still runs shards under it.
    assert not guard.check_heartbeat(namespace_of(state), build_heartbeat(state, lease_s=60.0))


def test_an_executor_is_not_renewed_until_it_has_listed_its_shards_once():
    state, guard = restart_cluster()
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
    state, guard = restart_cluster()
    # e1 may have released "0" in a lost entry, and would then never start it under that epoch.
    # It reports no shards in IGNORED_HEARTBEATS heartbeats after the hold.
    other_epoch = epoch_of(state, "1")
    for _ in range(IGNORED_HEARTBEATS):
        assert not plan_ignored_assignments(guard, WALL_MS)
        assert guard.check_heartbeat(
            namespace_of(state), build_heartbeat(state, shards={}, received_at=11.0)
        )
    assert not guard.evidence(state)
    for command in plan_ignored_assignments(guard, WALL_MS):
        apply_ok(state, command)
    # The new epoch comes from the wall clock (Unix seconds << 20), so it exceeds any lost epoch.
    assert epoch_of(state, "0") > WALL_MS // 1000 << 20
    assert epoch_of(state, "1") == other_epoch


def test_an_unreported_shard_in_a_handoff_gets_no_new_epoch():
    state, guard = restart_cluster()
    apply_ok(state, cmd.move_shard("0", target="e2"))
    for _ in range(IGNORED_HEARTBEATS):
        assert guard.check_heartbeat(
            namespace_of(state), build_heartbeat(state, shards={}, received_at=11.0)
        )
    assert not guard.evidence(state)
    assert not guard.ignored


def test_a_restart_allows_only_one_recovery_and_only_for_a_while():
    state, guard = restart_cluster()
    # A cursor beyond the current revision is evidence, and lost entries may have used its number.
    current = namespace_of(state).revision
    for revision, is_evidence in ((current, False), (current + 1, True)):
        guard.check_cursor(namespace_of(state), revision)
        assert guard.is_ambiguous(state, revision, now=1.0) == is_evidence
        assert bool(guard.evidence(state)) == is_evidence
    # Requests count as evidence only for a limited time.
    assert guard.is_checking(state, CHECK_S)
    # CHECK_S counts from the end of the hold, at 10.1 s.
    assert not guard.is_checking(state, now=CHECK_S + 11.0)
    # Only the first recovery takes effect (`created`), and it ends the search for evidence.
    assert apply_ok(state, RECOVER).created
    assert not apply_ok(state, replace(RECOVER, cluster_id="3")).created
    assert not guard.evidence(state)
    assert not guard.is_checking(state, now=1.0)


def test_a_sealed_window_accepts_no_claims_and_renews_only_owned_shards():
    """After this kind of recovery, a claim window is first sealed: open, but closed to claims."""
    state = state_with(executors=2, shards=2)
    for command in (RECOVER, CLOSE, replace(CLOSE, only_seals=True)):
        apply_ok(state, command)
        # The window is still open after each command, even after the plain CLOSE.
        assert namespace_of(state).info.window
    # Claims of epoch 9,999 are refused, from a known executor and from a joining one.
    expect_refusal(state, cmd.adopt_claims("e1", ("1", 9_999)))
    assert expect_refusal(state, replace(cmd.join("e9"), claimed=9_999)).cause == "expired"
    # A heartbeat is accepted, but its claim to the shard of e2 is rejected.
    late_heartbeat = build_heartbeat(
        state,
        shards={
            "0": ReportedShard(epoch=epoch_of(state, "0"), load=None),
            "1": ReportedShard(epoch=9_999, load=None),
        },
    )
    soft = Controller(state, 0.0).soft_state(namespace_of(state), 0.0)
    assert soft.validate_heartbeat(namespace_of(state), late_heartbeat) is None
    assert rejected_claims(namespace_of(state), late_heartbeat) == ["1"]


def test_a_stored_owner_that_is_running_stops_before_the_claimant_starts():
    world = World().run_until_settled()
    key = min(world.namespace.owned("e1"))
    world.apply_command(RECOVER)
    world.executors["e2"].last_held[key] = 9_999
    world.run_for(seconds=9.0)
    world.executors["e1"].is_partitioned = True  # late in the window, with a freshly renewed lease
    # e2 claims the shard with a higher epoch, but must wait for the 10 s lease of e1 to end.
    took_s = world.run_until(lambda w: w.executors_running(key) == ["e2"], within_s=12.0)
    assert took_s > 10.0


def test_ever_higher_claims_neither_prolong_the_window_nor_exhaust_epochs():
    world = World().run_until_settled()
    world.apply_command(RECOVER)
    for _ in range(21):  # just over two leases
        # e2 claims the highest epoch that is plausible at this time, and an implausible one.
        ceiling = epoch_ceiling(WALL_MS + round(world.now * 1000))
        world.executors["e2"].last_held |= {"0": ceiling, "1": 2**53 - 1}
        world.run_for(seconds=1.0)
    # The window has closed, and the leader raised the epoch counter only once. It did so for a
    # plausible claim: the counter is nowhere near 2**53.
    assert world.namespace.info.window is None
    assert len(world.leader_commands(commands.RaiseEpochFloor)) == 1
    assert world.state.next_epoch < ceiling + EPOCH_MARGIN
