"""Shards that their owner reports as idle or finished are stopped and then deleted.

The owner's report is `EndShards`. Only a temporary shard, which a lookup created, can end for being
idle, and only if the policy has an `idle_shard_ttl_s`. A shard that an operator declared can still
be finished. An outcome's `count` is the number of shards affected, and `b.held` gives an executor's
assignments.

`apply_ok` applies a command and asserts that it succeeds. `temporary` holds the keys of the
temporary shards, and a VACANT shard has no owner.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.tracking.stats import LeaderStats
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot, read_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    close_claim_window,
    duties_by_key,
    epoch_of,
    expect_refusal,
    namespace_of,
    shard_record,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, NS

WITH_IDLE_TTL = Policy(idle_shard_ttl_s=60.0)


def look_up(state, *keys):
    """Create missing shards as temporary ones, as a lookup does."""
    return apply_ok(state, commands.DeclareShards(namespace=NS, keys=keys, are_temporary=True))


def open_state(*keys, policy=WITH_IDLE_TTL):
    """An open namespace in which e1 owns these looked-up shards and the declared shard "0"."""
    state = state_with(executors=2, shards=1, policy=policy, kind=NamespaceKind.OPEN)
    look_up(state, *keys)
    assign_shards(state, *((key, "e1") for key in keys))
    return state


def claims(state, *keys):
    return tuple(Claim(key, epoch_of(state, key)) for key in keys)


def end_report(state, *keys, is_idle=True):
    """e1's report that these shards are idle, or else finished."""
    return commands.EndShards(
        namespace=NS,
        executor="e1",
        incarnation="e1-1",
        claims=claims(state, *keys),
        is_idle=is_idle,
        at_ms=AT_MS,
    )


def release(state, *keys):
    """Apply e1's acknowledgement that it has stopped these shards."""
    command = commands.Acknowledge(
        namespace=NS,
        executor="e1",
        incarnation="e1-1",
        released=claims(state, *keys),
        prepared=(),
        failed=(),
        at_ms=AT_MS,
    )
    apply_ok(state, command)


def pin(key):
    return commands.PinShard(namespace=NS, key=key, executor="e1", note="")


def park(key):
    return commands.ParkShard(namespace=NS, key=key, note="why")


def import_command(key, **fields):
    rows = (commands.ImportedShard(key=key, **fields),)
    return commands.ImportShards(namespace=NS, shards=rows, wait_until_ms=0, by="", at_ms=AT_MS)


def test_a_shard_is_deleted_only_after_its_stop_and_returns_with_a_higher_epoch():
    state = open_state("a")
    report, epoch = end_report(state, "a"), epoch_of(state, "a")
    # The report asks the owner to stop the shard. Neither a repeat nor a lookup changes that.
    assert apply_ok(state, report).count == 1
    assert apply_ok(state, report).count == 0
    assert look_up(state, "a").count == 0
    assert duties_by_key(state, "e1")["a"] == "release"
    # The acknowledged stop deletes the shard, and a late report is ignored.
    release(state, "a")
    assert "a" not in namespace_of(state).shards
    assert not namespace_of(state).temporary
    assert apply_ok(state, report).count == 0
    # A lookup creates it again under a higher epoch, to which the old report does not apply.
    look_up(state, "a")
    assign_shards(state, ("a", "e1"))
    assert epoch_of(state, "a") > epoch
    assert apply_ok(state, report).count == 0
    assert duties_by_key(state, "e1")["a"] == "run"


def test_ending_and_releasing_many_shards_emits_one_event():
    keys = [f"k{number}" for number in range(30)]
    state = open_state(*keys)
    before = len(namespace_of(state).events)
    apply_ok(state, end_report(state, *keys))
    release(state, *keys)
    (event,) = [*namespace_of(state).events][before:]
    assert (event.kind, event.cause, event.count) == (EventKind.SHARDS_ENDED, "idle", 30)


def test_declared_pinned_and_parked_shards_do_not_time_out():
    state = open_state("pinned", "parked", "declared")
    apply_ok(state, pin("pinned"))
    apply_ok(state, park("parked"))
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=("declared",)))
    # A lookup does not make a declared shard temporary again.
    look_up(state, "0", "declared")
    assert apply_ok(state, end_report(state, "0", "pinned", "parked", "declared")).count == 0


def test_finishing_needs_no_ttl_and_ends_a_declared_shard_but_no_pinned_one():
    state = open_state("a", "pinned", policy=DEFAULT_POLICY)
    apply_ok(state, pin("pinned"))
    # Without a TTL, a report of idleness is ignored.
    assert apply_ok(state, end_report(state, "a")).count == 0
    assert apply_ok(state, end_report(state, "0", "a", "pinned", is_idle=False)).count == 2
    assert duties_by_key(state, "e1") == {"0": "release", "a": "release", "pinned": "run"}


def test_a_ttl_applies_to_shards_that_were_looked_up_before_it_was_set():
    state = open_state("a", policy=DEFAULT_POLICY)
    apply_ok(state, commands.SetPolicy(namespace=NS, policy=WITH_IDLE_TTL))
    assert apply_ok(state, end_report(state, "0", "a")).count == 1


def test_a_fixed_namespace_keeps_its_shards_and_takes_no_ttl():
    state = state_with(executors=1, shards=1)
    apply_ok(state, import_command("0", is_temporary=True))
    assert not namespace_of(state).temporary
    assert apply_ok(state, end_report(state, "0", is_idle=False)).count == 0
    for command in (
        commands.SetPolicy(namespace=NS, policy=WITH_IDLE_TTL),
        cmd.create_namespace(
            NamespaceKind.FIXED, shard_count=4, name="other", policy=WITH_IDLE_TTL
        ),
    ):
        assert "idle_shard_ttl_s" in expect_refusal(state, command).detail


@pytest.mark.parametrize(
    ("command", "after"),
    [
        (commands.DeclareShards(namespace=NS, keys=("a",)), ShardState.VACANT),
        (pin("a"), ShardState.VACANT),
        (import_command("a"), ShardState.VACANT),
        (park("a"), ShardState.PARKED),
    ],
)
def test_an_operator_action_during_the_stop_keeps_the_shard(command, after):
    state = open_state("a")
    apply_ok(state, end_report(state, "a"))
    apply_ok(state, command)
    assert duties_by_key(state, "e1")["a"] == "release"
    release(state, "a")
    assert shard_record(state, "a").state is after


def test_only_the_current_owner_can_end_a_shard():
    state = open_state("a")
    report = end_report(state, "a")
    assert apply_ok(state, replace(report, executor="e2", incarnation="e2-1")).count == 0
    assert (
        expect_refusal(state, replace(report, incarnation="x")).reason
        is commands.Reason.INCARNATION_CLOSED
    )
    # A new incarnation that is still waiting for its predecessor does not own the shard either.
    apply_ok(state, replace(cmd.join("e1"), incarnation="e1-2"))
    assert apply_ok(state, replace(report, incarnation="e1-2")).count == 0


def test_an_import_creates_declared_shards_and_changes_is_temporary_only_if_given():
    state = open_state("a", "b")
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
    adopt = commands.AdoptClaims(
        namespace=NS,
        executor="e1",
        incarnation="e1-1",
        claims=(Claim("a", 7),),
        is_held=True,
        at_ms=AT_MS,
    )
    apply_ok(state, adopt)
    assert [*namespace_of(state).temporary] == temporary
    assert expect_refusal(state, end_report(state, "a")).reason is commands.Reason.RECOVERING
    close_claim_window(state)
    assert apply_ok(state, end_report(state, "a")).count == len(temporary)


def test_a_snapshot_keeps_which_shards_are_temporary_and_ending():
    state = open_state("b", "a")
    apply_ok(state, end_report(state, "a"))
    # The reader is a generator that returns the restored state.
    reader = read_snapshot(encode_snapshot(state.view()))
    with pytest.raises(StopIteration) as raised:  # noqa: PT012
        while True:
            next(reader)
    restored = raised.value.value
    assert [*namespace_of(restored).temporary] == ["b", "a"]
    assert shard_record(restored, "a").is_ending


def test_retirement_commands_wait_for_upgraded_nodes():
    """They cannot be written in storage format 1, which is all that older nodes read."""
    state = open_state("a")
    for command in (
        end_report(state, "a"),
        commands.DeclareShards(namespace=NS, keys=("a",), are_temporary=True),
        commands.SetPolicy(namespace=NS, policy=WITH_IDLE_TTL),
    ):
        with pytest.raises(NotReadableYetError):
            FORMATS.encode(command, readable=1)


def test_a_retirement_does_not_count_as_an_aborted_handoff():
    state, stats = open_state("a"), LeaderStats()
    apply_ok(state, end_report(state, "a"))
    # `update_handoffs` is given the open handoffs, and counts how the missing ones ended.
    stats.update_handoffs(namespace_of(state), [("a", epoch_of(state, "a"))], now=0.0)
    release(state, "a")
    stats.update_handoffs(namespace_of(state), [], now=1.0)
    assert stats.handoff_ends == {}


def test_the_loads_of_ended_shards_are_dropped_without_waiting_for_a_balancing_pass():
    state = open_state("a")
    controller = Controller(state, 0.0)
    soft = controller.soft_state(namespace_of(state), 0.0)
    # Ten shards, b to k, have ended but still have loads. Only "a" exists.
    soft.stats.ended_total["idle"] = 10
    soft.loads.record_loads("e1", dict.fromkeys("abcdefghijk", 1.0), tuple("abcdefghijk"), now=0.0)
    assert len(soft.loads) == 11
    controller.step(state, 0.1, AT_MS)
    assert soft.loads.known() == ("a",)
