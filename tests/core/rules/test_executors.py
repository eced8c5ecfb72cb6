"""The state machine's rules for executors that join, restart, are evicted and leave.

Incarnations of e1 are named e1-1, e1-2 and so on. A new one (the successor) supersedes the old one
(the predecessor), but inherits its shards only after the old lease has expired (`inherit`), or at
once if the old process is known to be `dead`. `close` removes an incarnation and takes (shard, new
owner) pairs. `held` gives an incarnation's assignments, `start` begins a handoff, and `placeable`
holds the unassigned shards.

`fleet(executors, shards)` deals shards "0", "1", ... to e1, e2, ... in turn. `applied` and
`refused` apply a command and assert that outcome. `shard(state)` and `epoch(state)` read shard 0
unless given a key. `ack` builds an executor's acknowledgement, and `update` a change of its
profile, such as its zone. `closed` remembers why each of the last `CLOSED_MAX` incarnations ended.
With the `WARM` policy, a handoff's target warms the shard up before the owner stops it.
"""

import pytest

from coordinator.core.commands import Command, Reason
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import CloseCause, ExecutorStatus
from coordinator.core.rules.executors import EXECUTORS_MAX
from coordinator.core.state import namespace as namespace_module
from coordinator.core.state_machine import ClusterState
from tests.core.builders import (
    WARM,
    ack,
    applied,
    close,
    cordon,
    drain,
    empty,
    epoch,
    evict,
    fleet,
    held,
    inherit,
    join,
    move,
    namespace_of,
    owners,
    park,
    refused,
    release,
    shard,
    start,
    update,
)


def restarted_state(*, warmup: bool = False) -> ClusterState:
    """e1 owns 0 and 1, e2 owns nothing, and e1-2 waits for e1-1."""
    state = (
        fleet(executors=2, shards=2, are_placed=False, policy=WARM)
        if warmup
        else fleet(executors=2, shards=2, are_placed=False)
    )
    for key in ("0", "1"):
        applied(state, move(key, "e1"))
    applied(state, join("e1", "e1-2"))
    return state


# Joining.


def test_a_new_name_joins_and_owns_nothing() -> None:
    state = empty(shards=4)
    assert applied(state, join("e1")).created
    assert held(state, "e1") == {}


def test_join_is_idempotent() -> None:
    state = fleet(executors=1, shards=2)
    revision = namespace_of(state).revision
    assert not applied(state, join("e1")).created
    assert namespace_of(state).revision == revision


def test_repeated_join_updates_profile() -> None:
    state = fleet(executors=1, shards=0)
    applied(state, join("e1", capacity=4.0))
    assert namespace_of(state).executors["e1"].profile.capacity == 4.0


def test_executor_count_is_bounded() -> None:
    state = empty(shards=1)
    one_more = join("e0")
    for number in range(EXECUTORS_MAX):
        state.apply(join(f"x{number}", "1"))
    assert refused(state, one_more).reason is Reason.QUOTA_EXCEEDED
    state.apply(close("x0", incarnation="1"))
    applied(state, one_more)


def test_closed_incarnation_cannot_rejoin() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, close("e1", cause=CloseCause.LEFT))
    outcome = refused(state, join("e1"))
    assert (outcome.reason, outcome.cause) == (Reason.INCARNATION_CLOSED, "left")


# Supersession.


def test_successor_waits_for_predecessor() -> None:
    state = restarted_state()
    assert namespace_of(state).closed["e1", "e1-1"] is CloseCause.SUPERSEDED
    assert held(state, "e1", "e1-1") == held(state, "e1", "e1-2") == {}
    assert owners(state) == {"0": "e1", "1": "e1"}
    assert refused(state, ack("e1", "e1-1")).cause == "superseded"


def test_inheritance_issues_new_epochs_in_place() -> None:
    state = restarted_state()
    before = epoch(state, "0"), epoch(state, "1")
    assert applied(state, inherit("e1")).count == 2
    assert held(state, "e1", "e1-2") == {"0": "run", "1": "run"}
    assert min(epoch(state, "0"), epoch(state, "1")) > max(before)
    assert shard(state).cause is Cause.RESTART
    # The shard did not change executors, so it records no previous owner.
    assert shard(state).previous is None


def test_dead_predecessor_skips_the_wait() -> None:
    state = fleet(executors=1, shards=2)
    applied(state, join("e1", "e1-2", dead="e1-1"))
    assert held(state, "e1", "e1-2") == {"0": "run", "1": "run"}


def test_wrong_dead_predecessor_is_ignored() -> None:
    state = fleet(executors=1, shards=2)
    applied(state, join("e1", "e1-2", dead="e1-0"))
    assert held(state, "e1", "e1-2") == {}


def test_third_incarnation_waits_for_first() -> None:
    state = restarted_state()
    # e1-2 is dead, but it never got the shards. e1-1 may still be running them.
    applied(state, join("e1", "e1-3", dead="e1-2"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    assert refused(state, inherit("e1", "e1-2")).reason is Reason.CONFLICT
    applied(state, inherit("e1", "e1-1"))
    assert held(state, "e1", "e1-3") == {"0": "run", "1": "run"}


def test_restart_without_shards_does_not_wait() -> None:
    state = fleet(executors=2, shards=2, are_placed=False)
    applied(state, join("e1", "e1-2"))
    assert namespace_of(state).executors["e1"].predecessor is None


def test_predecessor_cannot_rejoin_after_close_record_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 1)
    state = restarted_state()
    applied(state, close("e2"))
    assert ("e1", "e1-1") not in namespace_of(state).closed
    assert refused(state, join("e1", "e1-1")).cause == "superseded"


def test_inheritance_completes_outgoing_handoff() -> None:
    state = restarted_state()
    assert start(state, "0", "e2") == 1
    applied(state, inherit("e1"))
    assert owners(state) == {"0": "e2", "1": "e1"}
    assert shard(state, "0").cause is Cause.BALANCE


def test_a_warm_up_elsewhere_is_dropped_when_the_owner_restarts() -> None:
    state = restarted_state(warmup=True)
    assert start(state, "0", "e2") == 1
    applied(state, inherit("e1"))
    assert owners(state) == {"0": "e1", "1": "e1"}
    assert held(state, "e2") == {}


def test_a_shard_parked_meanwhile_stays_parked_when_the_owner_restarts() -> None:
    state = restarted_state()
    applied(state, park("0"))
    applied(state, inherit("e1"))
    assert shard(state, "0").state is ShardState.PARKED


def test_successor_cannot_acknowledge_for_predecessor() -> None:
    state = restarted_state()
    start(state, "0", "e2")
    claim = [("0", epoch(state, "0"))]
    assert applied(state, ack("e1", "e1-2", released=claim, failed=claim)).count == 0
    assert shard(state, "0").state is ShardState.RELEASING


# Profile updates.


def test_profile_update_is_idempotent() -> None:
    state = fleet(executors=1, shards=0)
    applied(state, update("e1", zone="b"))
    revision = namespace_of(state).revision
    applied(state, update("e1", zone="b"))
    assert namespace_of(state).executors["e1"].profile.zone == "b"
    assert namespace_of(state).revision == revision


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (join("e1", "e1-2"), "superseded"),
        (evict("e1"), "evicted"),
        (close("e1"), "expired"),
        (close("e1", cause=CloseCause.LEFT), "left"),
    ],
)
def test_closed_incarnation_gets_close_cause(ending: Command, cause: str) -> None:
    state = fleet(executors=2, shards=2)
    applied(state, ending)
    for command in (update("e1", zone="b"), ack("e1", released=[("0", epoch(state))])):
        outcome = refused(state, command)
        assert (outcome.reason, outcome.cause) == (Reason.INCARNATION_CLOSED, cause)


def test_unknown_incarnation_is_reported_expired() -> None:
    state = fleet(executors=1, shards=0)
    assert refused(state, update("e1", "other")).cause == "expired"
    assert refused(state, ack("e9")).cause == "expired"


# Eviction.


def test_evicted_executor_owns_shards_until_lease_expires() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, evict("e1"))
    assert held(state, "e1") == {}
    assert "e1" in owners(state).values()
    assert refused(state, move("1", "e1")).reason is Reason.CONFLICT
    applied(state, close("e1", ("0", "e2"), ("1", "e2"), cause=CloseCause.EVICTED))
    assert set(owners(state).values()) == {"e2"}


def test_eviction_is_idempotent_and_needs_known_executor() -> None:
    state = fleet(executors=1, shards=0)
    applied(state, evict("e1"))
    revision = namespace_of(state).revision
    applied(state, evict("e1"))
    assert namespace_of(state).revision == revision
    assert refused(state, evict("e9")).reason is Reason.EXECUTOR_NOT_FOUND


def test_eviction_spares_newer_incarnation() -> None:
    state = fleet(executors=1, shards=0)
    incarnation = namespace_of(state).executors["e1"].incarnation
    applied(state, join("e1", "e1-2"))
    late = refused(state, evict("e1", incarnation))
    assert late.reason is Reason.CONFLICT
    assert "e1-2" in late.detail
    assert not namespace_of(state).executors["e1"].evicted
    applied(state, evict("e1", "e1-2"))
    assert namespace_of(state).executors["e1"].evicted


def test_evicted_incarnation_cannot_rejoin_after_close_record_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 1)
    state = fleet(executors=2, shards=2)
    applied(state, evict("e1"))
    applied(state, evict("e2"))
    assert ("e1", "e1-1") not in namespace_of(state).closed
    assert refused(state, join("e1")).cause == "evicted"


def test_successor_of_evicted_incarnation_waits() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, evict("e1"))
    applied(state, join("e1", "e1-2"))
    assert namespace_of(state).closed["e1", "e1-1"] is CloseCause.EVICTED
    assert held(state, "e1", "e1-2") == {}
    applied(state, inherit("e1"))
    assert held(state, "e1", "e1-2") == {"0": "run"}


def test_evicted_successor_frees_inherited_shards() -> None:
    state = restarted_state()
    start(state, "1", "e2")
    applied(state, evict("e1"))
    applied(state, inherit("e1"))
    assert owners(state) == {"0": None, "1": "e2"}
    assert "e1" not in namespace_of(state).executors
    assert refused(state, join("e1", "e1-2")).cause == "evicted"


# Closing.


def test_loss_moves_only_the_lost_shards() -> None:
    state = fleet(executors=3, shards=6)
    before = owners(state)
    owned = [key for key, owner in before.items() if owner == "e1"]
    assert applied(state, close("e1", *((key, "e2") for key in owned))).count == 2
    after = owners(state)
    assert {key for key in after if after[key] != before[key]} == set(owned)
    assert all(after[key] == "e2" for key in owned)
    assert shard(state, owned[0]).cause is Cause.LOST
    assert shard(state, owned[0]).previous == "e1"


def test_shards_without_placement_are_freed() -> None:
    state = fleet(executors=2, shards=4)
    owned = [key for key, owner in owners(state).items() if owner == "e1"]
    applied(state, close("e1", (owned[0], "e2")))
    assert owners(state)[owned[0]] == "e2"
    assert sorted(namespace_of(state).placeable) == [owned[1]]


def test_placement_on_ineligible_executor_frees_shard() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, cordon("e2"))
    applied(state, close("e1", ("0", "e2"), ("1", "e2")))
    # Shard 0, the only one of e1, is left without an owner.
    assert None in owners(state).values()


def test_owner_loss_completes_handoff() -> None:
    state = fleet(executors=3, shards=3)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    start(state, key, "e3")
    applied(state, close("e1"))
    assert owners(state)[key] == "e3"


def test_target_loss_during_release_issues_new_epoch() -> None:
    state = fleet(executors=2, shards=2)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    start(state, key, "e2")
    before = epoch(state, key)
    applied(state, close("e2"))
    assert held(state, "e1")[key] == "run"
    assert epoch(state, key) > before
    # e1 may already have stopped the old epoch. Its late acknowledgement is ignored.
    assert applied(state, ack("e1", released=[(key, before)])).count == 0


def test_target_loss_during_warmup_keeps_epoch() -> None:
    state = fleet(executors=2, shards=2, policy=WARM)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    start(state, key, "e2")
    before = epoch(state, key)
    applied(state, close("e2"))
    assert held(state, "e1") == {key: "run"}
    assert epoch(state, key) == before


def test_owner_loss_completes_park() -> None:
    state = fleet(executors=2, shards=2)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    applied(state, park(key))
    applied(state, close("e1", (key, "e2")))
    assert shard(state, key).state is ShardState.PARKED


def test_leave_is_recorded_as_move_cause() -> None:
    state = fleet(executors=2, shards=2)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    applied(state, close("e1", (key, "e2"), cause=CloseCause.LEFT))
    assert shard(state, key).cause is Cause.LEAVING


def test_close_needs_current_incarnation_without_predecessor() -> None:
    state = restarted_state()
    assert refused(state, close("e1", incarnation="e1-1")).reason is Reason.CONFLICT
    assert refused(state, close("e1", incarnation="e1-2")).reason is Reason.CONFLICT
    assert refused(state, close("e9")).reason is Reason.CONFLICT


def test_close_records_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 3)
    state = fleet(executors=1, shards=0)
    for number in range(2, 8):
        applied(state, join("e1", f"e1-{number}"))
    # e1-7 is current. Of the six incarnations before it, the last three are remembered.
    assert [incarnation for _, incarnation in namespace_of(state).closed] == [
        "e1-4",
        "e1-5",
        "e1-6",
    ]


def test_a_drained_or_leaving_successor_still_inherits() -> None:
    for action in (drain("e1"), update("e1", "e1-2", status=ExecutorStatus.LEAVING)):
        state = restarted_state()
        applied(state, action)
        applied(state, inherit("e1"))
        assert held(state, "e1", "e1-2") == {"0": "run", "1": "run"}


def test_release_to_waiting_successor_frees_shard() -> None:
    state = fleet(executors=2, shards=2)
    key = next(k for k, owner in owners(state).items() if owner == "e1")
    start(state, key, "e2")
    # The handoff's target restarts, and cannot receive shards while it waits for its predecessor.
    applied(state, join("e2", "e2-2"))
    assert release(state, key) == 1
    assert sorted(namespace_of(state).placeable) == [key]
