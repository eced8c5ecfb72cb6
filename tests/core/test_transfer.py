"""Importing shards from a file, and restoring a namespace from a backup.

An import adds shards, pins and parks to a namespace that keeps running. A row's `executor` is the
shard's preferred owner, and the shard waits until a deadline for that executor to join.

A restore is `BEGIN_RESTORE`, any number of `RestoreRecords`, and `END_RESTORE`. If no shard has an
owner yet, a claim window is held open until the end. `World` runs a real controller against
simulated executors e1, e2, … in virtual time, and assigns nothing before it is first run.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import ImportedShard as Row
from coordinator.core.commands import Reason
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.policy import InitialPlacement, Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import NamespaceKind, Pause, TargetKind
from coordinator.core.queries.holds import remedy
from coordinator.core.rules import admin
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
from tests.core.queries.world_queries import current_holds, explain_shard
from tests.core.transfer_commands import (
    BEGIN_RESTORE,
    COMMON_FIELDS,
    END_RESTORE,
    NOW_MS,
    import_command,
    restore_command,
)


def import_hold_reasons(world: World) -> list[str]:
    """The reasons for which operators are shown that an import or restore delays assignment."""
    return [hold.reason for hold in current_holds(world) if hold.kind == "import"]


@pytest.mark.parametrize(
    "command", [BEGIN_RESTORE, END_RESTORE, import_command(), restore_command()]
)
def test_commands_cannot_be_written_until_every_node_is_upgraded(command):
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
    rows = [Row(key=key, executor=executor) for key, executor in expected.items()]
    world.apply_command(import_command(*rows))
    assert world.run_for(seconds=10).owners == expected | {"late": None, "never": None}
    assert shard_record(world.state, "a").cause is Cause.IMPORTED
    assert import_hold_reasons(world) == ["not_joined"]
    assert "run twice if an old process still runs them" in remedy(NS, "not_joined")
    assert (
        explain_shard(world, "late").stays
        == "it waits for e3 to join, until the import's join timeout"
    )
    # A new leader still knows the preferred owner, and assigns the shard when e3 joins.
    world.elect_leader()
    world.add_executor("e3")
    assert world.run_for(seconds=5).owners == expected | {"never": None}
    # A later import moves the deadline into the past, so the shard goes to another executor.
    world.apply_command(import_command(wait_until_ms=1))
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
    rows = (Row(key="0", pin=""), Row(key="1", pin="x"), Row(key="2", pin="x", pin_until_ms=NOW_MS))
    apply_ok(state, import_command(*rows))
    assert [shard_record(state, key).pin for key in "012"] == [None, "x", None]


def test_an_import_cannot_add_a_shard_to_a_fixed_namespace():
    state = state_with(executors=1, shards=3, kind=NamespaceKind.FIXED)
    assert expect_refusal(state, import_command(Row(key="3"))).reason is Reason.SHARD_NOT_FOUND


def test_max_shards_limits_an_import_but_not_a_restore():
    policy, rows = Policy(max_shards=1), (Row(key="a"), Row(key="b"))
    state = state_without_executors(policy=policy)
    assert expect_refusal(state, import_command(*rows)).reason is Reason.QUOTA_EXCEEDED
    assert apply_ok(state, restore_command(*rows)).count == 2
    # A restore also creates a fixed namespace of three shards despite that policy.
    apply_ok(state, replace(BEGIN_RESTORE, namespace="fixed", policy=policy))
    assert namespace_of(state, "fixed").info.policy == policy


def test_restore_holds_the_claim_window_open():
    world = World(executors=1, shards=3)
    world.apply_command(BEGIN_RESTORE)
    # The window would normally close after one lease of 10 s.
    assert set(world.run_for(seconds=30).owners.values()) == {None}
    assert import_hold_reasons(world) == ["restoring"]
    assert explain_shard(world, "0").stays == "it will be assigned when the restore has ended"
    close = commands.CloseWindow(
        namespace=NS, created_revision=world.namespace.info.created_revision, at_ms=0
    )
    assert "being restored" in expect_refusal(world.state, close).detail
    # After `END_RESTORE`, all shards are assigned except the one that was restored as parked.
    world.apply_command(restore_command(Row(key="1", executor="e1", park_note="crashes")))
    world.apply_command(END_RESTORE)
    assert world.run_for(seconds=3).owners == {"0": "e1", "1": None, "2": "e1"}


def test_the_claim_window_lasts_for_the_lease_of_the_restored_policy():
    state = state_without_executors(shards=3, is_recovering=True)
    apply_ok(state, replace(BEGIN_RESTORE, policy=Policy(lease_ttl_s=60.0)))
    assert namespace_of(state).info.window.lease_s == 60.0


def test_a_backup_with_another_shard_count_is_refused_in_a_dry_run_too():
    state = state_with(executors=1, shards=3)
    other = replace(BEGIN_RESTORE, shard_count=4)
    assert state.check(other) == expect_refusal(state, other)  # `check` is the dry run


def test_restoring_into_a_running_namespace_opens_no_claim_window_and_applies_at_once():
    state = state_with(executors=1, shards=3)
    pause = Pause(reason="the balancer was paused in the backup", by="ops", since_ms=1)
    apply_ok(state, replace(BEGIN_RESTORE, pause=pause))
    assert (namespace_of(state).info.window, namespace_of(state).info.pause) == (None, pause)
    # A row with a park note, even an empty one, makes the owner stop the shard at once.
    apply_ok(state, restore_command(Row(key="0", park_note="")))
    assert shard_record(state, "0").state is ShardState.RELEASING


def action_fields(executor: str) -> dict:
    """The fields of a drain or cordon of this executor."""
    return {"kind": TargetKind.EXECUTOR, "target": executor, "reason": "", "by": "", "since_ms": 1}


def test_a_restore_keeps_the_first_drain_of_an_absent_executor():
    state, drain = state_without_executors(), Drain(id="d1", **action_fields("e9"))
    apply_ok(state, restore_command(drains=(drain,)))
    apply_ok(state, restore_command(drains=(replace(drain, id="d2"),)))
    assert list(namespace_of(state).drains.values()) == [drain]


def test_a_restore_skips_an_expired_cordon():
    state = state_without_executors()
    apply_ok(state, restore_command(cordons=(Cordon(**action_fields("e9"), until_ms=NOW_MS - 1),)))
    assert not namespace_of(state).cordons


def test_restored_drains_count_towards_the_limit_on_drains(monkeypatch):
    monkeypatch.setattr(admin, "TARGETS_MAX", 1)
    state = state_without_executors()
    apply_ok(state, restore_command(drains=(Drain(id="d1", **action_fields("e1")),)))
    one_more = restore_command(drains=(Drain(id="d2", **action_fields("e2")),))
    assert expect_refusal(state, one_more).reason is Reason.QUOTA_EXCEEDED
