"""Importing shards from a file, and restoring a namespace from a backup.

An imported row can name a shard's preferred owner, and the shard then waits until a deadline for
that executor to join. A restore is `BEGIN`, any number of `RestoreRecords`, and `END`. Both can
also seed the leader's smoothed loads, with entries of (key, load, weight of the evidence). `World`
runs a real controller in virtual seconds. Commands here are issued at 100 ms.

An import adds shards, pins and parks to a namespace that keeps running. A new namespace assigns
nothing during its claim window, in which executors report what they already run; a restore keeps
that window open until `END`.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import ImportedShard as Row
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.policy import InitialPlacement, Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import NamespaceKind, Pause, TargetKind
from coordinator.core.queries.explain import explain
from coordinator.core.queries.holds import HoldKind, list_holds
from coordinator.core.rules import admin
from coordinator.core.tracking.loads.seeding import seed_loads
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.store.codec import FORMATS, NotReadableYetError
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    shard_record,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS
from tests.core.controller_world import World

COMMON_FIELDS = {"namespace": NS, "by": "ops", "at_ms": 100}
BEGIN = commands.BeginRestore(
    **COMMON_FIELDS, kind=NamespaceKind.FIXED, shard_count=3, policy=Policy(), pause=None
)
END = commands.EndRestore(**COMMON_FIELDS)
FOREVER = 2**50


def import_command(*rows, until_ms=FOREVER):
    return commands.ImportShards(**COMMON_FIELDS, shards=rows, wait_until_ms=until_ms)


def restore_command(*rows, drains=(), cordons=()):
    return commands.RestoreRecords(**COMMON_FIELDS, shards=rows, drains=drains, cordons=cordons)


def why_waiting(world, key):
    """The reasons why an import or restore delays assignment, and why this shard is waiting."""
    view = (world.namespace, world.soft_state)
    holds = list_holds(*view, build_fleet(*view, world.now), world.now, 0)
    reasons = [hold.reason for hold in holds if hold.kind is HoldKind.IMPORT]
    return reasons, explain(*view, world.namespace.shards[key], world.now, 0).stays


@pytest.mark.parametrize("command", [BEGIN, END, import_command(), restore_command()])
def test_commands_wait_for_every_node_to_be_upgraded(command):
    """They cannot be written in storage format 1, which is all that older nodes read."""
    with pytest.raises(NotReadableYetError):
        FORMATS.encode(command, readable=1)


@pytest.mark.parametrize("placement", InitialPlacement)
def test_shards_wait_for_their_owner_until_the_deadline(placement):
    world = World(
        executors=2, shards=0, kind=NamespaceKind.OPEN, policy=Policy(initial_placement=placement)
    )
    world.apply_command(commands.PauseBalancer(**COMMON_FIELDS, reason="test"))
    # Only e1 and e2 are running. e3 joins later, and e4 never does.
    expected = {"a": "e2", "b": "e2", "c": "e2", "late": "e3", "never": "e4"}
    world.apply_command(
        import_command(*(Row(key=key, executor=name) for key, name in expected.items()))
    )
    assert world.run_for(seconds=10).owners == expected | {"late": None, "never": None}
    assert shard_record(world.state, "a").cause is Cause.IMPORTED
    assert why_waiting(world, "late") == (
        ["not_joined"],
        "it waits for e3 to join, until the import's join timeout",
    )
    # A new leader still knows the preferred owner, and assigns the shard when that joins.
    world.elect_leader()
    world.add_executor("e3")
    assert world.run_for(seconds=5).owners == expected | {"never": None}
    # A later import moves the deadline into the past.
    world.apply_command(import_command(until_ms=1))
    assert world.run_for(seconds=3).owners == expected | {"never": "e1"}


def test_a_drain_or_a_pin_overrides_the_imported_owner():
    world = World(executors=2, shards=0, kind=NamespaceKind.OPEN).run_for(seconds=1)
    world.apply_command(cmd.drain("e1"))
    world.apply_command(
        import_command(Row(key="a", executor="e1"), Row(key="b", executor="absent"))
    )
    world.apply_command(cmd.pin("b", "e2"))
    assert world.run_for(seconds=10).owners == {"a": "e2", "b": "e2"}


def test_import_leaves_owned_reserved_and_retiring_shards_alone():
    state = state_with(executors=3, shards=3, kind=NamespaceKind.OPEN)
    leave_for_restart(state, "e2")
    apply_ok(state, cmd.retire("2"))
    before = dict(namespace_of(state).shards)
    # Shard 0 is owned, 1 is reserved for the restarting e2, and 2 is being retired.
    rows = (Row(key="0", executor="x"), Row(key="1", executor="x"), Row(key="2", park_note=""))
    apply_ok(state, import_command(*rows))
    assert dict(namespace_of(state).shards) == before


def test_pins_are_set_removed_or_skipped_when_expired():
    state = state_with(executors=1, shards=3)
    apply_ok(state, cmd.pin("0", "e1"))
    # An empty pin removes the pin of shard 0. The pin of shard 2 expires as it is imported.
    rows = (Row(key="0", pin=""), Row(key="1", pin="x"), Row(key="2", pin="x", pin_until_ms=100))
    apply_ok(state, import_command(*rows))
    assert [shard_record(state, key).pin for key in "012"] == [None, "x", None]
    # An import cannot add a shard to a fixed namespace.
    assert (
        expect_refusal(state, import_command(Row(key="3"))).reason
        is commands.Reason.SHARD_NOT_FOUND
    )


def test_max_shards_limits_an_import_but_not_a_restore():
    policy, rows = Policy(max_shards=1), (Row(key="a"), Row(key="b"))
    state = state_without_executors(policy=policy)
    assert expect_refusal(state, import_command(*rows)).reason is commands.Reason.QUOTA_EXCEEDED
    assert apply_ok(state, restore_command(*rows)).count == 2
    # A restore also creates a fixed namespace of three shards despite that policy.
    apply_ok(state, replace(BEGIN, namespace="fixed", policy=policy))
    assert namespace_of(state, "fixed").info.policy == policy


def test_restore_holds_the_claim_window_open():
    world = World(executors=1, shards=3)
    world.apply_command(BEGIN)
    # The window would normally close after one lease of 10 s.
    assert set(world.run_for(seconds=30).owners.values()) == {None}
    assert why_waiting(world, "0") == (
        ["restoring"],
        "it will be assigned when the restore has ended",
    )
    close = commands.CloseWindow(
        namespace=NS, created_revision=world.namespace.info.created_revision, at_ms=0
    )
    assert "being restored" in expect_refusal(world.state, close).detail
    # After `END`, all shards are assigned except the one that was restored as parked.
    world.apply_command(restore_command(Row(key="1", executor="e1", park_note="crashes")))
    world.apply_command(END)
    assert world.run_for(seconds=3).owners == {"0": "e1", "1": None, "2": "e1"}


def test_window_outlasts_the_saved_lease():
    state = state_without_executors(shards=3, is_recovering=True)
    apply_ok(state, replace(BEGIN, policy=Policy(lease_ttl_s=60.0)))
    assert namespace_of(state).info.window.lease_s == 60.0


def test_restoring_into_a_running_namespace_opens_no_claim_window_and_applies_at_once():
    state, pause = state_with(executors=1, shards=3), Pause(reason="why", by="ops", since_ms=1)
    # A backup with another shard count is refused, in a dry run too.
    other = replace(BEGIN, shard_count=4)
    assert state.check(other) == expect_refusal(state, other)
    apply_ok(state, replace(BEGIN, pause=pause))
    assert (namespace_of(state).info.window, namespace_of(state).info.pause) == (None, pause)
    # A row with a park note, even an empty one, makes the owner stop the shard at once.
    apply_ok(state, restore_command(Row(key="0", park_note="")))
    assert shard_record(state, "0").state is ShardState.RELEASING


def test_a_restore_keeps_the_drain_of_an_absent_executor_and_skips_an_expired_cordon(monkeypatch):
    fields = {"kind": TargetKind.EXECUTOR, "target": "e9", "reason": "", "by": "", "since_ms": 1}
    state, drain = state_without_executors(), Drain(id="d1", **fields)
    # The cordon expired at 99 ms, before the restore.
    apply_ok(state, restore_command(drains=(drain,), cordons=(Cordon(**fields, until_ms=99),)))
    # A second drain of the same executor does not replace the first.
    apply_ok(state, restore_command(drains=(replace(drain, id="d2"),)))
    assert ([*namespace_of(state).drains.values()], namespace_of(state).cordons) == ([drain], {})
    # Restored drains count towards the limit on drains.
    monkeypatch.setattr(admin, "TARGETS_MAX", 1)
    more = restore_command(drains=(replace(drain, target="e8"),))
    assert expect_refusal(state, more).reason is commands.Reason.QUOTA_EXCEEDED


def test_first_report_replaces_an_imported_load():
    loads, namespace = (
        LoadTracker(horizon_s=3600.0, interval_s=2.0),
        namespace_of(state_without_executors(shards=1)),
    )
    # An imported load has a weight of 0, so both a later import and a report replace it.
    for load in (7.0, 5000.0):
        seed_loads(namespace, loads, [("0", load, 0.0)], now=0.0, age_s=0.0)
        assert loads.smoothed("0") == load
    loads.record_loads("e1", {"0": 0.1}, ["0"], now=1.0)
    assert loads.smoothed("0") == pytest.approx(0.1, abs=1e-4)


@pytest.mark.parametrize(("age_s", "expected"), [(0.0, 1.0), (86_400.0, 0.1)])
def test_a_fresh_saved_load_outweighs_one_report_but_an_old_one_does_not_even_if_seeded_twice(
    age_s, expected
):
    """The executor reports a load of 0.1. The backup has a load of 1.0, saved `age_s` ago."""
    loads, namespace = (
        LoadTracker(horizon_s=3600.0, interval_s=2.0),
        namespace_of(state_with(executors=1, shards=1)),
    )
    loads.record_loads("e1", {"0": 0.1}, ["0"], now=1.0)
    seed_loads(namespace, loads, [("0", 1.0, 0.5)], now=1.0, age_s=age_s)
    once = loads.entries(["0"])
    seed_loads(namespace, loads, [("0", 1.0, 0.5)], now=1.0, age_s=age_s)
    assert loads.entries(["0"]) == once
    assert loads.smoothed("0") == pytest.approx(expected, abs=0.01)


def test_a_requested_load_checkpoint_starts_soon_unless_one_is_being_written():
    # A checkpoint replicates the leader's smoothed loads. `request` takes the current time.
    checkpoint = World().soft_state.checkpoint
    checkpoint.request(100.0)
    assert checkpoint.next_at == 102.0  # `REQUEST_DELAY_S` later
    # While one is being written, even an earlier request does not bring the next one forward.
    checkpoint.writing = iter(())
    checkpoint.request(0.0)
    assert checkpoint.next_at == 102.0
