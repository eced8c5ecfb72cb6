"""Shards that their owner reports as idle or finished are stopped and then deleted.

The owner's report is `EndShards`. Only a temporary shard, which a lookup created, can end for being
idle, and only if the policy has an `idle_shard_ttl_s`. A shard that an operator declared can still
be reported as finished. An outcome's `count` is the number of shards that the command affected.

An *import* is an operator's command that creates or updates shards from a list. `duties_by_key`
says whether an executor's assignments tell it to "run" or "release" (stop) each shard.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.controller.controller import Controller
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.tracking.stats import LeaderStats
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    close_claim_window,
    duties_by_key,
    epoch_of,
    events_after_revision,
    expect_refusal,
    namespace_of,
    shard_record,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, NS
from tests.store.encoding import decode_snapshot

WITH_IDLE_TTL = Policy(idle_shard_ttl_s=60.0)


def create_by_lookup(state, *keys):
    return apply_ok(state, commands.DeclareShards(namespace=NS, keys=keys, are_temporary=True))


def state_with_temporary_shards(*keys, policy=WITH_IDLE_TTL):
    """An open namespace in which e1 owns these temporary shards and the declared shard "0"."""
    state = state_with(executors=2, shards=1, policy=policy, kind=NamespaceKind.OPEN)
    create_by_lookup(state, *keys)
    assign_shards(state, *((key, "e1") for key in keys))
    return state


def end_shards_command(state, *keys, is_idle=True):
    """e1's report that these shards are idle, or else finished."""
    return commands.EndShards(
        namespace=NS,
        executor="e1",
        incarnation="e1-1",
        claims=tuple(Claim(key, epoch_of(state, key)) for key in keys),
        is_idle=is_idle,
        at_ms=AT_MS,
    )


def acknowledge_stops(state, *keys):
    released = [(key, epoch_of(state, key)) for key in keys]
    apply_ok(state, cmd.acknowledge("e1", released=released))


def import_command(key, **fields):
    return cmd.import_shards(commands.ImportedShard(key=key, **fields))


def test_a_shard_is_deleted_only_after_its_stop_and_returns_with_a_higher_epoch():
    state = state_with_temporary_shards("a")
    report, epoch = end_shards_command(state, "a"), epoch_of(state, "a")
    # The report asks the owner to stop the shard. Neither a repeat nor a lookup changes that.
    assert apply_ok(state, report).count == 1
    assert apply_ok(state, report).count == 0
    assert create_by_lookup(state, "a").count == 0
    assert duties_by_key(state, "e1")["a"] == "release"
    # The acknowledged stop deletes the shard, and a late report is ignored.
    acknowledge_stops(state, "a")
    assert "a" not in namespace_of(state).shards
    assert not namespace_of(state).temporary
    assert apply_ok(state, report).count == 0
    # A lookup creates it again under a higher epoch, to which the old report does not apply.
    create_by_lookup(state, "a")
    assign_shards(state, ("a", "e1"))
    assert epoch_of(state, "a") > epoch
    assert apply_ok(state, report).count == 0
    assert duties_by_key(state, "e1")["a"] == "run"


def test_ending_and_releasing_many_shards_emits_one_event():
    keys = [f"k{number}" for number in range(30)]
    state = state_with_temporary_shards(*keys)
    revision = namespace_of(state).revision
    apply_ok(state, end_shards_command(state, *keys))
    acknowledge_stops(state, *keys)
    (event,) = events_after_revision(state, revision)
    assert (event.kind, event.cause, event.count) == (EventKind.SHARDS_ENDED, "idle", 30)


def test_declared_pinned_and_parked_shards_do_not_time_out():
    state = state_with_temporary_shards("pinned", "parked", "declared")
    apply_ok(state, cmd.pin("pinned", "e1"))
    apply_ok(state, cmd.park("parked"))
    apply_ok(state, cmd.declare_shards("declared"))
    # A lookup does not make a declared shard temporary again.
    create_by_lookup(state, "0", "declared")
    outcome = apply_ok(state, end_shards_command(state, "0", "pinned", "parked", "declared"))
    assert outcome.count == 0


def test_finishing_needs_no_ttl_and_ends_a_declared_shard_but_no_pinned_one():
    state = state_with_temporary_shards("a", "pinned", policy=DEFAULT_POLICY)
    apply_ok(state, cmd.pin("pinned", "e1"))
    # Without a TTL, a report of idleness is ignored.
    assert apply_ok(state, end_shards_command(state, "a")).count == 0
    assert apply_ok(state, end_shards_command(state, "0", "a", "pinned", is_idle=False)).count == 2
    assert duties_by_key(state, "e1") == {"0": "release", "a": "release", "pinned": "run"}


def test_a_ttl_applies_to_shards_that_were_looked_up_before_it_was_set():
    state = state_with_temporary_shards("a", policy=DEFAULT_POLICY)
    apply_ok(state, cmd.set_policy(WITH_IDLE_TTL))
    assert apply_ok(state, end_shards_command(state, "0", "a")).count == 1
    assert duties_by_key(state, "e1") == {"0": "run", "a": "release"}


def test_a_fixed_namespace_keeps_its_shards_and_refuses_an_idle_ttl():
    state = state_with(executors=1, shards=1, kind=NamespaceKind.FIXED)
    apply_ok(state, import_command("0", is_temporary=True))
    assert not namespace_of(state).temporary
    assert apply_ok(state, end_shards_command(state, "0", is_idle=False)).count == 0
    for command in (
        cmd.set_policy(WITH_IDLE_TTL),
        cmd.create_namespace(
            NamespaceKind.FIXED, shard_count=4, name="other", policy=WITH_IDLE_TTL
        ),
    ):
        assert "idle_shard_ttl_s" in expect_refusal(state, command).detail


@pytest.mark.parametrize(
    ("command", "state_after_stop"),
    [
        (cmd.declare_shards("a"), ShardState.VACANT),
        (cmd.pin("a", "e1"), ShardState.VACANT),
        (import_command("a"), ShardState.VACANT),
        (cmd.park("a"), ShardState.PARKED),
    ],
)
def test_an_operator_action_during_the_stop_keeps_the_shard(command, state_after_stop):
    state = state_with_temporary_shards("a")
    apply_ok(state, end_shards_command(state, "a"))
    apply_ok(state, command)
    assert duties_by_key(state, "e1")["a"] == "release"
    acknowledge_stops(state, "a")
    assert shard_record(state, "a").state is state_after_stop


def test_only_the_current_owner_can_end_a_shard():
    state = state_with_temporary_shards("a")
    report = end_shards_command(state, "a")
    assert apply_ok(state, replace(report, executor="e2", incarnation="e2-1")).count == 0
    refusal = expect_refusal(state, replace(report, incarnation="x"))
    assert refusal.reason is Reason.INCARNATION_CLOSED
    # A new incarnation that is still waiting for its predecessor does not own the shard either.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert apply_ok(state, replace(report, incarnation="e1-2")).count == 0


def test_an_import_creates_declared_shards_and_changes_is_temporary_only_if_given():
    state = state_with_temporary_shards("a", "b")
    for command in (
        import_command("new"),
        import_command("a"),
        import_command("b", is_temporary=False),
        import_command("0", is_temporary=True),
    ):
        apply_ok(state, command)
    # The new shard is declared, a is unchanged, b is now declared, and 0 is now temporary.
    assert [*namespace_of(state).temporary] == ["a", "0"]


@pytest.mark.parametrize(("policy", "temporary"), [(WITH_IDLE_TTL, ["a"]), (DEFAULT_POLICY, [])])
def test_a_claimed_shard_can_time_out_once_the_window_has_closed(policy, temporary):
    # After a loss of state, e1 claims a shard. It becomes temporary only if the policy has a TTL.
    state = state_without_executors(policy=policy, is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    apply_ok(state, cmd.adopt_claims("e1", ("a", 7)))  # under any old epoch
    assert [*namespace_of(state).temporary] == temporary
    assert expect_refusal(state, end_shards_command(state, "a")).reason is Reason.RECOVERING
    close_claim_window(state)
    assert apply_ok(state, end_shards_command(state, "a")).count == len(temporary)


def test_a_snapshot_keeps_which_shards_are_temporary_and_ending():
    state = state_with_temporary_shards("b", "a")
    apply_ok(state, end_shards_command(state, "a"))
    restored = decode_snapshot(encode_snapshot(state.view()))
    assert [*namespace_of(restored).temporary] == ["b", "a"]
    assert shard_record(restored, "a").is_ending


def test_retirement_commands_cannot_be_written_until_all_nodes_are_upgraded():
    """They cannot be written in storage format 1, which is all that older nodes read."""
    state = state_with_temporary_shards("a")
    for command in (
        end_shards_command(state, "a"),
        commands.DeclareShards(namespace=NS, keys=("a",), are_temporary=True),
        cmd.set_policy(WITH_IDLE_TTL),
    ):
        with pytest.raises(NotReadableYetError):
            FORMATS.encode(command, readable=1)


def test_a_retirement_does_not_count_as_an_aborted_handoff():
    state, stats = state_with_temporary_shards("a"), LeaderStats()
    apply_ok(state, end_shards_command(state, "a"))
    # `update_handoffs` is given the open handoffs, and counts how the missing ones ended.
    stats.update_handoffs(namespace_of(state), [("a", epoch_of(state, "a"))], now=0.0)
    acknowledge_stops(state, "a")
    stats.update_handoffs(namespace_of(state), [], now=1.0)
    assert stats.handoff_ends == {}


def test_the_loads_of_ended_shards_are_dropped_without_waiting_for_a_balancing_pass():
    state = state_with_temporary_shards("a")
    controller = Controller(state, now=0.0)
    soft = controller.soft_state(namespace_of(state), now=0.0)
    # A step drops loads only if shards have ended and it has over twice as many loads as shards.
    # Here it has eleven loads, and only the shards "0" and "a" exist.
    ended_keys = [f"ended-{number}" for number in range(10)]
    soft.stats.ended_total["idle"] = len(ended_keys)
    loads = dict.fromkeys(["a", *ended_keys], 1.0)
    soft.loads.record_loads("e1", loads, owned=tuple(loads), now=0.0)
    assert len(soft.loads) == len(loads)
    controller.step(state, now=0.1, at_ms=AT_MS)
    assert soft.loads.known() == ("a",)
