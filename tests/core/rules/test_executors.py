"""The state machine's rules for executors that join, restart, are evicted and leave.

Incarnations of e1 are named e1-1, e1-2 and so on, and commands are for the first by default. A new
one (the successor) supersedes the old one (the predecessor). It inherits the shards only after the
old lease has expired, or at once if the old process is known to be dead. `namespace.closed`
remembers why each of the last `CLOSED_MAX` incarnations ended.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn. An outcome's `count`
is the number of shards that the command affected. With `WARMUP_POLICY`, a handoff's target warms
the shard up before the owner stops it.

`duties_by_key` says whether an incarnation is told to "run", "prepare" or "release" each shard. An
executor's *profile* is what it reports about itself, such as its zone and capacity. A *close
record* is an entry of `namespace.closed`.
"""

import pytest

from coordinator.core.commands import Command, Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import CloseCause, ExecutorStatus
from coordinator.core.rules.executors import EXECUTORS_MAX
from coordinator.core.state import namespace as namespace_module
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    acknowledge_release,
    apply_and_get_events,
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
    unassigned_keys,
)
from tests.core.command_builders import DEFAULT_POLICY


def state_with_waiting_successor(policy: Policy = DEFAULT_POLICY) -> ClusterState:
    """e1 owns shards 0 and 1, and e2 owns nothing. e1-2 has joined and waits for e1-1."""
    state = state_with(executors=2, shards=2, are_placed=False, policy=policy)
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
    state = state_with_waiting_successor()
    assert namespace_of(state).closed["e1", "e1-1"] is CloseCause.SUPERSEDED
    assert duties_by_key(state, "e1", incarnation="e1-1") == {}
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}
    assert owners_by_key(state) == {"0": "e1", "1": "e1"}
    assert expect_refusal(state, cmd.acknowledge("e1", incarnation="e1-1")).cause == "superseded"


def test_inheritance_issues_new_epochs_in_place() -> None:
    state = state_with_waiting_successor()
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
    state = state_with_waiting_successor()
    # e1-2 is dead, but it never got the shards. e1-1 may still be running them.
    apply_ok(state, cmd.join("e1", incarnation="e1-3", predecessor_dead="e1-2"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    refusal = expect_refusal(state, cmd.inherit_shards("e1", predecessor="e1-2"))
    assert refusal.reason is Reason.CONFLICT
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
    state = state_with_waiting_successor()
    apply_ok(state, cmd.close_incarnation("e2"))  # its close record displaces that of e1-1
    assert ("e1", "e1-1") not in namespace_of(state).closed
    assert expect_refusal(state, cmd.join("e1", incarnation="e1-1")).cause == "superseded"


def test_inheritance_completes_outgoing_handoff() -> None:
    state = state_with_waiting_successor()
    assert start_handoff(state, "0", target="e2").count == 1
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": "e2", "1": "e1"}
    assert shard_record(state, "0").cause is Cause.BALANCE


def test_a_warm_up_elsewhere_is_dropped_when_the_owner_restarts() -> None:
    state = state_with_waiting_successor(WARMUP_POLICY)
    assert start_handoff(state, "0", target="e2").count == 1
    apply_ok(state, cmd.inherit_shards("e1"))
    assert owners_by_key(state) == {"0": "e1", "1": "e1"}
    assert duties_by_key(state, "e2") == {}


def test_a_shard_parked_meanwhile_stays_parked_when_the_owner_restarts() -> None:
    state = state_with_waiting_successor()
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.inherit_shards("e1"))
    assert shard_record(state, "0").state is ShardState.PARKED


def test_successor_cannot_acknowledge_for_predecessor() -> None:
    state = state_with_waiting_successor()
    start_handoff(state, "0", target="e2")
    shard_0 = [("0", epoch_of(state, "0"))]
    outcome = apply_ok(
        state, cmd.acknowledge("e1", incarnation="e1-2", released=shard_0, failed=shard_0)
    )
    assert outcome.count == 0
    assert shard_record(state, "0").state is ShardState.RELEASING


def test_a_drained_or_leaving_successor_still_inherits() -> None:
    for action in (
        cmd.drain("e1"),
        cmd.update_profile("e1", incarnation="e1-2", status=ExecutorStatus.LEAVING),
    ):
        state = state_with_waiting_successor()
        apply_ok(state, action)
        apply_ok(state, cmd.inherit_shards("e1"))
        assert duties_by_key(state, "e1", incarnation="e1-2") == {"0": "run", "1": "run"}


def test_a_shard_released_to_a_waiting_successor_becomes_unassigned() -> None:
    state = state_with(executors=2, shards=2)
    start_handoff(state, "0", target="e2")
    # The handoff's target restarts, and cannot receive shards while it waits for its predecessor.
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert acknowledge_release(state, "0").count == 1
    assert unassigned_keys(state) == ["0"]


# Profile updates.


def test_profile_update_is_idempotent() -> None:
    state = state_with(executors=1, shards=0)
    namespace = namespace_of(state)
    apply_ok(state, cmd.update_profile("e1", zone="b"))
    revision = namespace.revision
    apply_ok(state, cmd.update_profile("e1", zone="b"))
    assert namespace.executors["e1"].profile.zone == "b"
    assert namespace.revision == revision


# Eviction.


def test_evicted_executor_owns_shards_until_lease_expires() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.evict("e1"))
    assert duties_by_key(state, "e1") == {}
    assert owners_by_key(state)["0"] == "e1"
    assert expect_refusal(state, cmd.move_shard("1", target="e1")).reason is Reason.CONFLICT
    # The leader closes the incarnation when its lease has expired.
    new_owners = [("0", "e2"), ("1", "e2")]  # shard 1 is not e1's, so its placement is ignored
    apply_ok(state, cmd.close_incarnation("e1", new_owners=new_owners, cause=CloseCause.EVICTED))
    assert owners_by_key(state) == {"0": "e2", "1": "e2"}


def test_eviction_is_idempotent_and_needs_known_executor() -> None:
    state = state_with(executors=1, shards=0)
    apply_ok(state, cmd.evict("e1"))
    revision = namespace_of(state).revision
    apply_ok(state, cmd.evict("e1"))
    assert namespace_of(state).revision == revision
    assert expect_refusal(state, cmd.evict("e9")).reason is Reason.EXECUTOR_NOT_FOUND


def test_eviction_spares_newer_incarnation() -> None:
    state = state_with(executors=1, shards=0)
    namespace = namespace_of(state)
    incarnation = namespace.executors["e1"].incarnation
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    late = expect_refusal(state, cmd.evict("e1", incarnation=incarnation))
    assert late.reason is Reason.CONFLICT
    assert "e1-2" in late.detail
    assert not namespace.executors["e1"].evicted
    apply_ok(state, cmd.evict("e1", incarnation="e1-2"))
    assert namespace.executors["e1"].evicted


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


def test_an_evicted_successor_inherits_nothing_but_its_outgoing_handoff_completes() -> None:
    state = state_with_waiting_successor()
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
    close = cmd.close_incarnation("e1", new_owners=[("0", "e2"), ("3", "e2")])
    assert apply_ok(state, close).count == 2
    assert owners_by_key(state) == before | {"0": "e2", "3": "e2"}
    assert shard_record(state, "0").cause is Cause.LOST
    assert shard_record(state, "0").previous == "e1"


def test_shards_without_a_new_owner_become_unassigned() -> None:
    state = state_with(executors=2, shards=4)
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert owners_by_key(state)["0"] == "e2"
    assert unassigned_keys(state) == ["2"]


def test_a_lost_shard_stays_unassigned_if_its_planned_owner_is_cordoned() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.cordon("e2"))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert owners_by_key(state) == {"0": None, "1": "e2"}


def test_owner_loss_completes_handoff() -> None:
    state = state_with(executors=3, shards=3)
    start_handoff(state, "0", target="e3")
    apply_ok(state, cmd.close_incarnation("e1"))
    assert owners_by_key(state)["0"] == "e3"


def test_target_loss_during_release_issues_new_epoch() -> None:
    state = state_with(executors=2, shards=2)
    start_handoff(state, "0", target="e2")
    before = epoch_of(state, "0")
    apply_ok(state, cmd.close_incarnation("e2"))
    assert duties_by_key(state, "e1")["0"] == "run"
    assert epoch_of(state, "0") > before
    # e1 may already have stopped the old epoch. Its late acknowledgement is ignored.
    assert apply_ok(state, cmd.acknowledge("e1", released=[("0", before)])).count == 0


def test_target_loss_during_warmup_keeps_epoch() -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY)
    start_handoff(state, "0", target="e2")
    before = epoch_of(state, "0")
    apply_ok(state, cmd.close_incarnation("e2"))
    assert duties_by_key(state, "e1") == {"0": "run"}
    assert epoch_of(state, "0") == before


def test_owner_loss_completes_park() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.park("0"))
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert shard_record(state, "0").state is ShardState.PARKED


def test_leave_is_recorded_as_move_cause() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")], cause=CloseCause.LEFT))
    assert shard_record(state, "0").cause is Cause.LEAVING


@pytest.mark.parametrize(
    "incarnation", ["e1-1", "e1-2", "e9-1"], ids=["superseded", "waiting", "unknown"]
)
def test_only_a_current_incarnation_that_is_not_waiting_can_be_closed(incarnation: str) -> None:
    executor = incarnation.split("-", maxsplit=1)[0]
    close = cmd.close_incarnation(executor, incarnation=incarnation)
    assert expect_refusal(state_with_waiting_successor(), close).reason is Reason.CONFLICT


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (cmd.join("e1", incarnation="e1-2"), "superseded"),
        (cmd.evict("e1"), "evicted"),
        (cmd.close_incarnation("e1"), "expired"),
        (cmd.close_incarnation("e1", cause=CloseCause.LEFT), "left"),
    ],
)
def test_a_closed_incarnation_is_refused_with_the_cause_of_its_end(
    ending: Command, cause: str
) -> None:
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


def test_close_records_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespace_module, "CLOSED_MAX", 3)
    state = state_with(executors=1, shards=0)
    for number in range(2, 8):
        apply_ok(state, cmd.join("e1", incarnation=f"e1-{number}"))
    # e1-7 is current. Of the six incarnations before it, the last three are remembered.
    assert list(namespace_of(state).closed) == [("e1", "e1-4"), ("e1", "e1-5"), ("e1", "e1-6")]


def test_handoffs_to_a_lost_executor_are_aborted_in_the_order_of_their_keys() -> None:
    """A replica that has loaded a snapshot does not know in which order they began."""
    state = state_with(executors=2, shards=6)
    for key in "402":
        apply_ok(state, cmd.move_shard(key, target="e2"))
    events = apply_and_get_events(state, cmd.close_incarnation("e2"))
    assert [one.shard for one in events if one.kind is EventKind.HANDOFF_ABORTED] == [*"024"]
