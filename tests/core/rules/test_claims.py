"""The rules of the claim window, in which executors report their shards after state was lost.

A claim is a shard's key and epoch. The executor still runs the shard, unless `is_held=False` says
that it stopped it when its lease expired. The highest epoch wins. The winner gets the shard under a
new epoch, counted from `EPOCH_BASE`, and the shard's `claimed_epoch` remembers the claim. An
outcome's `count` is the number of shards adopted.

A survivor is a process that outlived the previous cluster. A successor is a restarted executor's
new incarnation, which waits for its predecessor's lease to expire and then inherits its shards. An
incarnation is superseded when another one takes its name. The first incarnation of e1 is "e1-1".

`AT_MS` is the time of every command. `apply_ok` returns a command's outcome, and a join's outcome
is `created` unless it repeats an earlier join.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, Fate, ShardState
from coordinator.core.model.types import (
    EPOCH_MAX,
    EPOCH_SHIFT_BITS,
    ClaimWindow,
    NamespaceKind,
    TargetKind,
)
from coordinator.core.state.claims import EPOCH_SLACK_S, effective_epoch, epoch_ceiling
from coordinator.core.state_machine import NAMESPACES_MAX, ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    EPOCH_BASE,
    apply_ok,
    assign_shards,
    close_claim_window,
    duties_by_key,
    epoch_of,
    event_kinds,
    expect_refusal,
    last_event,
    namespace_of,
    owners_by_key,
    shard_record,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS

OLD_EPOCH = 7
"""An epoch of the previous cluster."""


def recovering_state(
    executors: int = 2, shards: int = 3, *, kind: NamespaceKind = NamespaceKind.FIXED
) -> ClusterState:
    """A namespace with an open claim window, executors, and no owners."""
    state = state_without_executors(shards=shards, kind=kind, is_recovering=True)
    for number in range(1, executors + 1):
        apply_ok(state, cmd.join(f"e{number}"))
    return state


def state_with_stale_table() -> ClusterState:
    """A claim window is open, and the table, which may be outdated, has 0 on e1 and 1 on e2."""
    state = state_with(executors=2, shards=2)
    window = ClaimWindow(lease_s=10.0, epoch_floor=state.next_epoch)
    namespace_of(state).info = replace(namespace_of(state).info, window=window)
    return state


def survivor_join(*, highest_epoch: int, incarnation: str = "e1-2") -> commands.JoinExecutor:
    """The join of a process named e1 that has shards from the previous cluster."""
    return replace(cmd.join("e1", incarnation=incarnation), claimed=highest_epoch)


# Opening and closing the window.


@pytest.mark.parametrize("kind", list(NamespaceKind))
def test_new_namespace_opens_window_of_one_lease(kind: NamespaceKind) -> None:
    state = state_without_executors(
        shards=2, kind=kind, policy=Policy(lease_ttl_s=30), is_recovering=True
    )
    # `epoch_floor` is the first epoch that is issued during the window.
    assert namespace_of(state).info.window == ClaimWindow(lease_s=30, epoch_floor=EPOCH_BASE)


def test_policy_change_does_not_extend_window() -> None:
    state = recovering_state()
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=300)))
    window = namespace_of(state).info.window
    assert window is not None
    assert window.lease_s == Policy().lease_ttl_s


def test_window_blocks_placements_and_moves() -> None:
    state = recovering_state(shards=2)
    # An unclaimed shard can be neither placed nor moved.
    assert assign_shards(state, ("0", "e1")).count == 0
    assert expect_refusal(state, cmd.move_shard("0", target="e1")).reason is Reason.RECOVERING
    # A claimed shard cannot be moved.
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    assert expect_refusal(state, cmd.move_shard("0", target="e2")).reason is Reason.RECOVERING
    # Nor is it failed over when its owner is lost.
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert owners_by_key(state) == {"0": None, "1": None}
    # After the window, placements and moves work again.
    close_claim_window(state)
    assert assign_shards(state, ("0", "e1"), ("1", "e2")).count == 1  # e1 is gone
    apply_ok(state, cmd.move_shard("0", target="e2"))


def test_a_close_for_another_namespace_of_the_same_name_is_refused() -> None:
    state = recovering_state()
    # Namespaces of one name are distinguished by the revision that created them.
    created = namespace_of(state).info.created_revision
    other = commands.CloseWindow(namespace=NS, created_revision=created + 1, at_ms=AT_MS)
    assert expect_refusal(state, other).reason is Reason.CONFLICT


def test_closing_the_window_again_changes_nothing() -> None:
    state = recovering_state()
    namespace = namespace_of(state)
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    close_claim_window(state)
    assert namespace.info.window is None
    revision = namespace.revision
    close_claim_window(state)
    assert namespace.revision == revision
    assert event_kinds(state).count(EventKind.CLAIMS_CLOSED) == 1


def test_claims_after_window_are_refused() -> None:
    state = recovering_state()
    close_claim_window(state)
    assert expect_refusal(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH))).reason is Reason.CONFLICT


# One claim.


def test_a_claimed_running_shard_stays_with_its_claimant_under_a_new_epoch() -> None:
    state = recovering_state()
    outcome = apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH), ("2", OLD_EPOCH + 1)))
    assert outcome.count == 2
    assert owners_by_key(state) == {"0": "e1", "1": None, "2": "e1"}
    assert (epoch_of(state, "0"), shard_record(state, "0").claimed_epoch) == (EPOCH_BASE, OLD_EPOCH)
    assert shard_record(state, "0").cause is Cause.CLAIM
    assert event_kinds(state)[-1] is EventKind.CLAIMS_ADOPTED
    assert last_event(state).count == 2


def test_repeated_claim_changes_nothing() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    revision = namespace_of(state).revision
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH))).count == 0
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH - 1))).count == 0
    assert namespace_of(state).revision == revision


def test_new_epochs_are_higher_than_every_claimed_one() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", 5_000), ("1", OLD_EPOCH)))
    assert epoch_of(state, "0") == 5_001
    assert epoch_of(state, "1") == 5_002
    assert state.next_epoch == 5_003


def test_future_epoch_is_refused() -> None:
    state = recovering_state()
    # Epochs start from the clock's seconds, shifted left. A claim may be at most a day ahead.
    ceiling = epoch_ceiling(AT_MS)
    assert ceiling == (AT_MS // 1000 + EPOCH_SLACK_S) << EPOCH_SHIFT_BITS
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", ceiling + 1))).count == 0
    assert state.next_epoch == EPOCH_BASE
    assert event_kinds(state)[-1] is EventKind.CLAIMS_REFUSED
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", ceiling))).count == 1
    assert epoch_of(state, "0") == ceiling + 1


def test_the_highest_claimable_epoch_leaves_room_for_another_at_any_time() -> None:
    assert epoch_ceiling(at_ms=2**62) == EPOCH_MAX - 1


def test_claims_create_shards_up_to_limit() -> None:
    state = state_without_executors(policy=Policy(max_shards=2), is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    assert apply_ok(state, cmd.adopt_claims("e1", ("a", 1), ("b", 2), ("c", 3))).count == 2
    assert owners_by_key(state) == {"a": "e1", "b": "e1"}
    assert event_kinds(state)[-2:] == [EventKind.CLAIMS_ADOPTED, EventKind.CLAIMS_REFUSED]


@pytest.mark.parametrize(
    "key",
    ["", "k" * 257, "a\nb", "\u0085", "é" * 129],
    ids=["empty", "too long", "newline", "control character", "too long in bytes"],
)
def test_invalid_key_is_refused(key: str) -> None:
    state = state_without_executors(is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    # Only the valid second key is adopted.
    assert apply_ok(state, cmd.adopt_claims("e1", (key, 1), ("é", 1))).count == 1
    assert list(namespace_of(state).shards) == ["é"]


def test_fixed_namespace_refuses_unknown_keys() -> None:
    state = recovering_state(shards=2)
    assert apply_ok(state, cmd.adopt_claims("e1", ("1", OLD_EPOCH), ("2", OLD_EPOCH))).count == 1
    assert list(namespace_of(state).shards) == ["0", "1"]


def test_unregistered_claimant_is_refused() -> None:
    state = recovering_state()
    refusal = expect_refusal(state, cmd.adopt_claims("e9", ("0", OLD_EPOCH)))
    assert refusal.reason is Reason.INCARNATION_CLOSED
    refusal = expect_refusal(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH), incarnation="x"))
    assert refusal.cause == "expired"
    apply_ok(state, cmd.evict("e1"))
    assert expect_refusal(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH))).cause == "evicted"


def test_waiting_successor_cannot_claim() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert apply_ok(state, cmd.adopt_claims("e1", ("1", OLD_EPOCH), incarnation="e1-2")).count == 0
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": "e1", "1": None, "2": None}


# Claims to stopped shards.


def test_stopped_shard_returns_to_last_holder() -> None:
    state = recovering_state()
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH), is_held=False)).count == 1
    assert owners_by_key(state)["0"] == "e1"


@pytest.mark.parametrize(
    "action",
    [cmd.announce_leaving("e1"), cmd.drain("e1"), cmd.cordon("h1", TargetKind.HOST)],
    ids=["leaving", "drained", "cordoned"],
)
def test_ineligible_executor_adopts_only_running_shards(action: commands.Command) -> None:
    state = recovering_state()
    apply_ok(state, action)
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH), is_held=False)).count == 0
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH))).count == 1


def test_running_holder_beats_stopped_claim_and_gets_higher_epoch() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    assert apply_ok(state, cmd.adopt_claims("e2", ("0", OLD_EPOCH + 1), is_held=False)).count == 0
    assert (owners_by_key(state)["0"], epoch_of(state, "0")) == ("e1", EPOCH_BASE)
    # A fenced store may have seen epoch 9,000, so the running owner needs a higher one.
    assert apply_ok(state, cmd.adopt_claims("e2", ("0", 9_000), is_held=False)).count == 0
    assert (owners_by_key(state)["0"], epoch_of(state, "0")) == ("e1", 9_001)


# Two claims.


@pytest.mark.parametrize("claim_order", [("e1", "e2"), ("e2", "e1")], ids=" then ".join)
def test_higher_epoch_wins_in_any_order(claim_order: tuple[str, str]) -> None:
    state = recovering_state()
    epochs = {"e1": OLD_EPOCH, "e2": OLD_EPOCH + 1}
    for name in claim_order:
        apply_ok(state, cmd.adopt_claims(name, ("0", epochs[name])))
    assert owners_by_key(state)["0"] == "e2"
    (conflict,) = [e for e in namespace_of(state).events if e.kind is EventKind.CLAIM_CONFLICT]
    # The event's `executor` is the loser, and its `target` the winner.
    assert (conflict.executor, conflict.target, conflict.shard) == ("e1", "e2", "0")


def test_first_of_equal_claims_wins() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.adopt_claims("e2", ("0", OLD_EPOCH)))
    assert owners_by_key(state)["0"] == "e1"


def test_restart_does_not_strengthen_claim() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    # The restart issues a new epoch, but rival claims are still compared with the claimed one.
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    assert (owners_by_key(state)["0"], shard_record(state, "0").claimed_epoch) == ("e1", OLD_EPOCH)
    apply_ok(state, cmd.adopt_claims("e2", ("0", OLD_EPOCH + 1)))
    assert owners_by_key(state)["0"] == "e2"


def test_unassigned_shard_keeps_claimed_epoch() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.close_incarnation("e1"))
    # Although its claimant is gone, the shard refuses a lower claim and accepts an equal one.
    assert apply_ok(state, cmd.adopt_claims("e2", ("0", OLD_EPOCH - 1))).count == 0
    assert EventKind.CLAIM_CONFLICT not in event_kinds(state)
    assert apply_ok(state, cmd.adopt_claims("e2", ("0", OLD_EPOCH))).count == 1


def test_claimed_epoch_is_cleared_outside_window() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    close_claim_window(state)
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert (owners_by_key(state)["0"], shard_record(state, "0").claimed_epoch) == ("e2", 0)
    # A claim would now be compared with the shard's own epoch.
    assert effective_epoch(window=None, shard=shard_record(state, "0")) == epoch_of(state, "0")


# Operator actions in a window.


def test_claimed_parked_shard_is_released() -> None:
    state = recovering_state()
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    assert shard_record(state, "0").state == ShardState.RELEASING
    assert shard_record(state, "0").executor == "e1"
    assert duties_by_key(state, "e1") == {"0": "release"}


def test_a_claimed_parked_shard_can_be_unparked() -> None:
    state = recovering_state()
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.unpark("0"))
    # A shard's `fate` is set while it is parked or being retired.
    assert shard_record(state, "0").fate is None


def test_claim_does_not_cancel_retirement() -> None:
    state = recovering_state(kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.retire("0"))
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH + 1)))
    assert shard_record(state, "0").fate == Fate.RETIRED
    assert shard_record(state, "0").state == ShardState.RELEASING


def test_claim_recreates_retired_shard() -> None:
    state = recovering_state(kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.retire("0"))
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    assert owners_by_key(state)["0"] == "e1"


# Surviving incarnations.


def test_a_survivor_can_join_and_repeat_its_join() -> None:
    state = recovering_state(executors=0)
    assert apply_ok(state, survivor_join(highest_epoch=OLD_EPOCH)).created
    assert not apply_ok(state, survivor_join(highest_epoch=OLD_EPOCH)).created


def test_unknown_incarnation_is_closed_after_window() -> None:
    state = recovering_state(executors=0)
    close_claim_window(state)
    assert expect_refusal(state, survivor_join(highest_epoch=OLD_EPOCH)).cause == "expired"
    # An ordinary join of e1-2 is accepted. The survivor's join then counts as a repeat of it.
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not apply_ok(state, survivor_join(highest_epoch=OLD_EPOCH)).created


def test_survivor_does_not_supersede_new_process() -> None:
    state = recovering_state()
    # e1-1 has joined this cluster and claimed nothing, so it counts as the newer process.
    assert expect_refusal(state, survivor_join(highest_epoch=9_000)).cause == "superseded"


def test_survivor_with_higher_epochs_gets_the_name() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    # Another process named e1 is refused with an equal epoch, or with an impossibly high one.
    assert expect_refusal(state, survivor_join(highest_epoch=OLD_EPOCH)).cause == "superseded"
    refusal = expect_refusal(state, survivor_join(highest_epoch=epoch_ceiling(AT_MS) + 1))
    assert refusal.cause == "superseded"
    # With a higher epoch it takes the name and the shard at once, without waiting for a lease.
    apply_ok(state, survivor_join(highest_epoch=OLD_EPOCH + 1))
    assert namespace_of(state).executors["e1"].predecessor is None
    assert owners_by_key(state)["0"] == "e1"


def test_claim_does_not_supersede_waiting_successor() -> None:
    state = recovering_state()
    apply_ok(state, cmd.adopt_claims("e1", ("0", OLD_EPOCH)))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    refusal = expect_refusal(state, survivor_join(highest_epoch=OLD_EPOCH + 1, incarnation="e1-3"))
    assert refusal.cause == "superseded"


# Stale tables.


def test_a_claim_of_a_higher_epoch_overrides_a_stale_table() -> None:
    state = state_with_stale_table()
    table_epoch = epoch_of(state, "0")
    assert owners_by_key(state) == {"0": "e1", "1": "e2"}
    apply_ok(state, cmd.adopt_claims("e2", ("0", table_epoch + 500)))
    assert (owners_by_key(state)["0"], epoch_of(state, "0")) == ("e2", table_epoch + 501)


def test_neither_a_lower_claim_nor_the_owners_equal_one_changes_a_stale_table() -> None:
    state = state_with_stale_table()
    before = {key: record.epoch for key, record in namespace_of(state).shards.items()}
    apply_ok(state, cmd.adopt_claims("e2", ("0", before["0"] - 1)))
    assert apply_ok(state, cmd.adopt_claims("e1", ("0", before["0"]))).count == 0
    assert {key: record.epoch for key, record in namespace_of(state).shards.items()} == before
    assert owners_by_key(state) == {"0": "e1", "1": "e2"}


def test_higher_stopped_claim_overrides_stale_table() -> None:
    state = state_with_stale_table()
    apply_ok(state, cmd.adopt_claims("e2", ("0", epoch_of(state, "0") + 500), is_held=False))
    assert owners_by_key(state)["0"] == "e2"


# Namespaces deleted while in use.


def recreate_and_get_window_s(state: ClusterState) -> float:
    """Delete the namespace, create it with a lease of 1 s, and return its claim window's length.

    Also asserts that a replica restored from a snapshot in between opens the same window.
    """
    apply_ok(state, commands.DeleteNamespace(namespace=NS, force=True))
    restored = ClusterState.from_image(state.image())
    apply_ok(state, cmd.create_namespace(policy=Policy(lease_ttl_s=1)))
    apply_ok(restored, cmd.create_namespace(policy=Policy(lease_ttl_s=1)))
    window = namespace_of(state).info.window
    assert window == namespace_of(restored).info.window
    assert window is not None
    return window.lease_s


def test_recreated_namespace_waits_for_old_leases() -> None:
    in_use = state_with(executors=1, shards=1, policy=Policy(lease_ttl_s=30))
    assert recreate_and_get_window_s(in_use) == 30
    # The deleted namespace had no executors, so no old lease can exist.
    unused = state_without_executors(policy=Policy(lease_ttl_s=30))
    assert recreate_and_get_window_s(unused) == 1


def test_recreated_namespace_waits_for_old_window() -> None:
    state = state_without_executors(policy=Policy(lease_ttl_s=30), is_recovering=True)
    # The deleted namespace's window was still open, so its length passes to each new one.
    assert recreate_and_get_window_s(state) == 30
    assert recreate_and_get_window_s(state) == 30
    # Once a window has closed, no old lease remains.
    close_claim_window(state)
    assert recreate_and_get_window_s(state) == 1


def test_deleted_namespace_records_are_bounded() -> None:
    state = ClusterState()
    for number in range(NAMESPACES_MAX + 1):
        apply_ok(state, cmd.create_namespace(name=f"n{number}"))
        apply_ok(state, commands.DeleteNamespace(namespace=f"n{number}"))
    # Each namespace was deleted during its claim window, when executors may still hold leases.
    # `former` remembers the longest such lease, by namespace name.
    assert len(state.former) == NAMESPACES_MAX
    assert "n0" not in state.former
