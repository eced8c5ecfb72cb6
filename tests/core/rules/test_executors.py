"""The state machine's rules for executors that join, restart, are evicted and leave.

Incarnations of e1 are named e1-1, e1-2 and so on. A new one (the successor) supersedes the old one
(the predecessor), but inherits its shards only after the old lease has expired
(`cmd.inherit_shards`), or at once if the old process is known to be `dead`. `close` removes an
incarnation and takes (shard, new owner) pairs. `held` gives an incarnation's assignments, `start`
begins a handoff, and `placeable` holds the unassigned shards.

`state_with(executors, shards)` deals shards "0", "1", ... to e1, e2, ... in turn. `apply_ok` and
`expect_refusal` apply a command and assert that outcome. `shard(state)` and `epoch(state)` read
shard 0 unless given a key. `cmd.acknowledge` builds an executor's acknowledgement, and `update` a
change of its profile, such as its zone. `closed` remembers why each of the last `CLOSED_MAX`
incarnations ended. With the `WARMUP_POLICY` policy, a handoff's target warms the shard up before
the owner stops it.
"""

import pytest

from coordinator.core.commands import Command, Reason
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import CloseCause, ExecutorStatus
from coordinator.core.rules.executors import EXECUTORS_MAX
from coordinator.core.state import namespace as namespace_module
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    acknowledge_release,
    apply_ok,
    duties_by_key,
    epoch_of,
    expect_refusal,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
    state_without_executors,
)


def restarted_state(*, warmup: bool = False) -> ClusterState:
    """e1 owns 0 and 1, e2 owns nothing, and e1-2 waits for e1-1."""
    state = (
        state_with(executors=2, shards=2, are_placed=False, policy=WARMUP_POLICY)
        if warmup
        else state_with(executors=2, shards=2, are_placed=False)
    )
    for key in ("0", "1"):
        apply_ok(state, cmd.move_shard(key, target="e1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    return state


# Joining.


def test_a_new_name_joins_and_owns_nothing() -> None:
    state = state_without_executors(shards=4)
    assert apply_ok(state, cmd.join("e1")).created
    assert duties_by_key(state, "e1") == {}


def test_join_is_idempotent() -> None:
    state = state_with(executors=1, shards=2)
    revision = namespace_of(state).revision
    assert not apply_ok(state, cmd.join("e1")).created
    assert namespace_of(state).revision == revision


def test_repeated_join_updates_profile() -> None:
    state = state_with(executors=1, shards=0)
    apply_ok(state, cmd.join("e1", capacity=4.0))
    assert namespace_of(state).executors["e1"].profile.capacity == 4.0


def test_executor_count_is_bounded() -> None:
    state = state_without_executors(shards=1)
    one_more = cmd.join("e0")
    for number in range(EXECUTORS_MAX):
        state.apply(cmd.join(f"x{number}", incarnation="1"))
    assert expect_refusal(state, one_more).reason is Reason.QUOTA_EXCEEDED
    state.apply(cmd.close_incarnation("x0", incarnation="1"))
    apply_ok(state, one_more)


def test_closed_incarnation_cannot_rejoin() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.close_incarnation("e1", cause=CloseCause.LEFT))
    outcome = expect_refusal(state, cmd.join("e1"))
    assert (outcome.reason, outcome.cause) == (Reason.INCARNATION_CLOSED, "left")


# Supersession.


def test_successor_waits_for_predecessor() -> None:
    state = restarted_state()
    assert namespace_of(state).closed["e1", "e1-1"] is CloseCause.SUPERSEDED
    assert (
        duties_by_key(state, "e1", incarnation="e1-1")
        == duties_by_key(state, "e1", incarnation="e1-2")
        == {}
    )
    assert owners_by_key(state) == {"0": "e1", "1": "e1"}
    assert expect_refusal(state, cmd.acknowledge("e1", incarnation="e1-1")).cause == "superseded"


def test_inheritance_issues_new_epochs_in_place() -> None:
    state = restarted_state()
    before = epoch_of(state, "0"), epoch_of(state, "1")
    assert apply_ok(state, cmd.inherit_shards("e1")).count == 2
    assert duties_by_key(state, "e1", incarnation="e1-2") == {"0": "run", "1": "run"}
    assert min(epoch_of(state, "0"), epoch_of(state, "1")) > max(before)
    assert shard_record(state, "0").cause is Cause.RESTART
    # The shard did not change executors, so it records no previous owner.
    assert shard_record(state, "0").previous is None


def test_dead_predecessor_skips_the_wait() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {"0": "run", "1": "run"}


def test_wrong_dead_predecessor_is_ignored() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-0"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}


def test_third_incarnation_waits_for_first() -> None:
    state = restarted_state()
    # e1-2 is dead, but it never got the shards. e1-1 may still be running them.
    apply_ok(state, cmd.join("e1", incarnation="e1-3", predecessor_dead="e1-2"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    assert (
        expect_refusal(state, cmd.inherit_shards("e1", predecessor="e1-2")).reason
        is Reason.CONFLICT
    )
    apply_ok(state, cmd.inherit_shards("e1", predecessor="e1-1"))
    assert duties_by_key(state, "e1", incarnation="e1-3") == {"0": "run", "1": "run"}


def test_restart_without_shards_does_not_wait() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert namespace_of(state).executors["e1"].predecessor is None


def test_predecessor_cannot_rejoin_after_close_record_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 1)
    state = restarted_state()
    apply_ok(state, cmd.close_incarnation("e2"))
    assert ("e1", "e1-1") not in namespace_of(state).closed
    assert expect_refusal(state, cmd.join("e1", incarnation="e1-1")).cause == "superseded"


def test_inheritance_completes_outgoing_handoff() -> None:
    state = restarted_state()
    assert start_handoff(state, "0", target="e2").count == 1
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": "e2", "1": "e1"}
    assert shard_record(state, "0").cause is Cause.BALANCE


def test_a_warm_up_elsewhere_is_dropped_when_the_owner_restarts() -> None:
    state = restarted_state(warmup=True)
    assert start_handoff(state, "0", target="e2").count == 1
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": "e1", "1": "e1"}
    assert duties_by_key(state, "e2") == {}


def test_a_shard_parked_meanwhile_stays_parked_when_the_owner_restarts() -> None:
    state = restarted_state()
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.inherit_shards("e1"))
    assert shard_record(state, "0").state is ShardState.PARKED


def test_successor_cannot_acknowledge_for_predecessor() -> None:
    state = restarted_state()
    start_handoff(state, "0", target="e2")
    claim = [("0", epoch_of(state, "0"))]
    assert (
        apply_ok(
            state, cmd.acknowledge("e1", incarnation="e1-2", released=claim, failed=claim)
        ).count
        == 0
    )
    assert shard_record(state, "0").state is ShardState.RELEASING


# Profile updates.


def test_profile_update_is_idempotent() -> None:
    state = state_with(executors=1, shards=0)
    apply_ok(state, cmd.update_profile("e1", zone="b"))
    revision = namespace_of(state).revision
    apply_ok(state, cmd.update_profile("e1", zone="b"))
    assert namespace_of(state).executors["e1"].profile.zone == "b"
    assert namespace_of(state).revision == revision


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (cmd.join("e1", incarnation="e1-2"), "superseded"),
        (cmd.evict("e1"), "evicted"),
        (cmd.close_incarnation("e1"), "expired"),
        (cmd.close_incarnation("e1", cause=CloseCause.LEFT), "left"),
    ],
)
def test_closed_incarnation_gets_close_cause(ending: Command, cause: str) -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, ending)
    for command in (
        cmd.update_profile("e1", zone="b"),
        cmd.acknowledge("e1", released=[("0", epoch_of(state, "0"))]),
    ):
        outcome = expect_refusal(state, command)
        assert (outcome.reason, outcome.cause) == (Reason.INCARNATION_CLOSED, cause)


def test_unknown_incarnation_is_reported_expired() -> None:
    state = state_with(executors=1, shards=0)
    assert expect_refusal(state, cmd.update_profile("e1", incarnation="other")).cause == "expired"
    assert expect_refusal(state, cmd.acknowledge("e9")).cause == "expired"


# Eviction.


def test_evicted_executor_owns_shards_until_lease_expires() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.evict("e1"))
    assert duties_by_key(state, "e1") == {}
    assert "e1" in owners_by_key(state).values()
    assert expect_refusal(state, cmd.move_shard("1", target="e1")).reason is Reason.CONFLICT
    apply_ok(
        state,
        cmd.close_incarnation(
            "e1", new_owners=[("0", "e2"), ("1", "e2")], cause=CloseCause.EVICTED
        ),
    )
    assert set(owners_by_key(state).values()) == {"e2"}


def test_eviction_is_idempotent_and_needs_known_executor() -> None:
    state = state_with(executors=1, shards=0)
    apply_ok(state, cmd.evict("e1"))
    revision = namespace_of(state).revision
    apply_ok(state, cmd.evict("e1"))
    assert namespace_of(state).revision == revision
    assert expect_refusal(state, cmd.evict("e9")).reason is Reason.EXECUTOR_NOT_FOUND


def test_eviction_spares_newer_incarnation() -> None:
    state = state_with(executors=1, shards=0)
    incarnation = namespace_of(state).executors["e1"].incarnation
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    late = expect_refusal(state, cmd.evict("e1", incarnation=incarnation))
    assert late.reason is Reason.CONFLICT
    assert "e1-2" in late.detail
    assert not namespace_of(state).executors["e1"].evicted
    apply_ok(state, cmd.evict("e1", incarnation="e1-2"))
    assert namespace_of(state).executors["e1"].evicted


def test_evicted_incarnation_cannot_rejoin_after_close_record_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 1)
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.evict("e1"))
    apply_ok(state, cmd.evict("e2"))
    assert ("e1", "e1-1") not in namespace_of(state).closed
    assert expect_refusal(state, cmd.join("e1")).cause == "evicted"


def test_successor_of_evicted_incarnation_waits() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.evict("e1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert namespace_of(state).closed["e1", "e1-1"] is CloseCause.EVICTED
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}
    apply_ok(state, cmd.inherit_shards("e1"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {"0": "run"}


def test_evicted_successor_frees_inherited_shards() -> None:
    state = restarted_state()
    start_handoff(state, "1", target="e2")
    apply_ok(state, cmd.evict("e1"))
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": None, "1": "e2"}
    assert "e1" not in namespace_of(state).executors
    assert expect_refusal(state, cmd.join("e1", incarnation="e1-2")).cause == "evicted"


# Closing.


def test_loss_moves_only_the_lost_shards() -> None:
    state = state_with(executors=3, shards=6)
    before = owners_by_key(state)
    owned = [key for key, owner in before.items() if owner == "e1"]
    assert (
        apply_ok(
            state, cmd.close_incarnation("e1", new_owners=[*((key, "e2") for key in owned)])
        ).count
        == 2
    )
    after = owners_by_key(state)
    assert {key for key in after if after[key] != before[key]} == set(owned)
    assert all(after[key] == "e2" for key in owned)
    assert shard_record(state, owned[0]).cause is Cause.LOST
    assert shard_record(state, owned[0]).previous == "e1"


def test_shards_without_placement_are_freed() -> None:
    state = state_with(executors=2, shards=4)
    owned = [key for key, owner in owners_by_key(state).items() if owner == "e1"]
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[(owned[0], "e2")]))
    assert owners_by_key(state)[owned[0]] == "e2"
    assert sorted(namespace_of(state).placeable) == [owned[1]]


def test_placement_on_ineligible_executor_frees_shard() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.cordon("e2"))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2"), ("1", "e2")]))
    # Shard 0, the only one of e1, is left without an owner.
    assert None in owners_by_key(state).values()


def test_owner_loss_completes_handoff() -> None:
    state = state_with(executors=3, shards=3)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    start_handoff(state, key, target="e3")
    apply_ok(state, cmd.close_incarnation("e1"))
    assert owners_by_key(state)[key] == "e3"


def test_target_loss_during_release_issues_new_epoch() -> None:
    state = state_with(executors=2, shards=2)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    start_handoff(state, key, target="e2")
    before = epoch_of(state, key)
    apply_ok(state, cmd.close_incarnation("e2"))
    assert duties_by_key(state, "e1")[key] == "run"
    assert epoch_of(state, key) > before
    # e1 may already have stopped the old epoch. Its late acknowledgement is ignored.
    assert apply_ok(state, cmd.acknowledge("e1", released=[(key, before)])).count == 0


def test_target_loss_during_warmup_keeps_epoch() -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    start_handoff(state, key, target="e2")
    before = epoch_of(state, key)
    apply_ok(state, cmd.close_incarnation("e2"))
    assert duties_by_key(state, "e1") == {key: "run"}
    assert epoch_of(state, key) == before


def test_owner_loss_completes_park() -> None:
    state = state_with(executors=2, shards=2)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    apply_ok(state, cmd.park(key))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[(key, "e2")]))
    assert shard_record(state, key).state is ShardState.PARKED


def test_leave_is_recorded_as_move_cause() -> None:
    state = state_with(executors=2, shards=2)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[(key, "e2")], cause=CloseCause.LEFT))
    assert shard_record(state, key).cause is Cause.LEAVING


def test_close_needs_current_incarnation_without_predecessor() -> None:
    state = restarted_state()
    assert (
        expect_refusal(state, cmd.close_incarnation("e1", incarnation="e1-1")).reason
        is Reason.CONFLICT
    )
    assert (
        expect_refusal(state, cmd.close_incarnation("e1", incarnation="e1-2")).reason
        is Reason.CONFLICT
    )
    assert expect_refusal(state, cmd.close_incarnation("e9")).reason is Reason.CONFLICT


def test_close_records_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 3)
    state = state_with(executors=1, shards=0)
    for number in range(2, 8):
        apply_ok(state, cmd.join("e1", incarnation=f"e1-{number}"))
    # e1-7 is current. Of the six incarnations before it, the last three are remembered.
    assert [incarnation for _, incarnation in namespace_of(state).closed] == [
        "e1-4",
        "e1-5",
        "e1-6",
    ]


def test_a_drained_or_leaving_successor_still_inherits() -> None:
    for action in (
        cmd.drain("e1"),
        cmd.update_profile("e1", incarnation="e1-2", status=ExecutorStatus.LEAVING),
    ):
        state = restarted_state()
        apply_ok(state, action)
        apply_ok(state, cmd.inherit_shards("e1"))
        assert duties_by_key(state, "e1", incarnation="e1-2") == {"0": "run", "1": "run"}


def test_release_to_waiting_successor_frees_shard() -> None:
    state = state_with(executors=2, shards=2)
    key = next(k for k, owner in owners_by_key(state).items() if owner == "e1")
    start_handoff(state, key, target="e2")
    # The handoff's target restarts, and cannot receive shards while it waits for its predecessor.
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert acknowledge_release(state, key).count == 1
    assert sorted(namespace_of(state).placeable) == [key]
