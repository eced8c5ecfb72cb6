"""Which heartbeats the leader accepts, and what it must commit before it responds.

`validate_heartbeat` returns None to accept, a `Refused`, or the `RequiredAction` that must come
first. `record_heartbeat` returns whether it renewed the lease. `force_recovery` opens a claim
window. A *profile* is an executor's description of itself, such as its zone.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. A heartbeat is by default from e1-1, and is received at `NOW`, when
the leader's term begins. It has no list of shards unless one is given.
"""

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.types import CloseCause
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, epoch_of, namespace_of, state_with
from tests.core.command_builders import executor_profile
from tests.core.heartbeats import (
    NOW,
    build_heartbeat,
    force_recovery,
    new_soft_state,
    reported_epochs,
)


def test_a_claim_window_requires_one_shard_list_from_each_executor() -> None:
    state = force_recovery(state_with(executors=1, shards=1))
    namespace = namespace_of(state)
    soft = new_soft_state(state)
    refused = validate_heartbeat(namespace, soft, build_heartbeat())
    assert isinstance(refused, commands.Refused)
    assert refused.reason is Reason.RECOVERING
    # Once e1 has listed its shards, it may omit the list again.
    with_list = build_heartbeat(shards=reported_epochs({"0": epoch_of(state, "0")}))
    assert validate_heartbeat(namespace, soft, with_list) is None
    assert record_heartbeat(namespace, soft, with_list)
    assert validate_heartbeat(namespace, soft, build_heartbeat(sequence=2)) is None


def test_a_joining_process_needs_no_shard_list() -> None:
    state = force_recovery(state_with(executors=1, shards=0))
    namespace = namespace_of(state)
    soft = new_soft_state(state)
    first = build_heartbeat(joining=True)
    assert validate_heartbeat(namespace, soft, first) is None
    assert record_heartbeat(namespace, soft, first)
    assert validate_heartbeat(namespace, soft, build_heartbeat(sequence=2)) is None


@pytest.mark.parametrize("shards", [0, 1])
def test_a_registered_incarnation_needs_no_shard_list_outside_a_claim_window(shards: int) -> None:
    state = state_with(executors=1, shards=shards)
    assert validate_heartbeat(namespace_of(state), new_soft_state(state), build_heartbeat()) is None


def test_an_unknown_incarnation_is_refused_unless_its_heartbeat_asks_to_join() -> None:
    state = state_with(executors=1, shards=0)
    namespace, soft = namespace_of(state), new_soft_state(state)
    restarted = build_heartbeat("e1", incarnation="e1-2", joining=True)
    assert validate_heartbeat(namespace, soft, restarted) is RequiredAction.JOIN
    newcomer = build_heartbeat("new", joining=True)
    assert validate_heartbeat(namespace, soft, newcomer) is RequiredAction.JOIN
    # Without `joining`, the leader treats the sender as an incarnation whose lease has expired.
    refusal = validate_heartbeat(namespace, soft, build_heartbeat("new"))
    assert isinstance(refusal, commands.Refused)
    assert refusal.reason == Reason.INCARNATION_CLOSED
    assert refusal.cause == "expired"
    assert 'send "joining": true in the first heartbeat' in refusal.detail


def test_a_profile_change_is_committed_before_the_response() -> None:
    state = state_with(executors=1, shards=0)
    verdict = validate_heartbeat(
        namespace_of(state),
        new_soft_state(state),
        build_heartbeat(profile=executor_profile("e1", zone="b")),
    )
    assert verdict is RequiredAction.UPDATE


def test_a_closed_incarnation_is_refused_with_its_cause() -> None:
    state = state_with(executors=2, shards=0)
    apply_ok(state, cmd.evict("e1"))
    soft = new_soft_state(state)
    # The cause is found with or without an entry in the table of closed incarnations.
    for closed in ({("e1", "e1-1"): CloseCause.EVICTED}, {}):
        namespace_of(state).closed = dict(closed)
        verdict = validate_heartbeat(namespace_of(state), soft, build_heartbeat(joining=True))
        assert isinstance(verdict, commands.Refused)
        assert verdict.cause == "evicted"


def test_while_an_incarnation_is_being_closed_its_heartbeats_wait_and_renew_nothing() -> None:
    state = state_with(executors=1, shards=0)
    soft = new_soft_state(state)
    soft.leases.close("e1", "e1-1")  # as when the leader proposes to end the incarnation
    assert validate_heartbeat(namespace_of(state), soft, build_heartbeat()) is RequiredAction.WAIT
    assert not record_heartbeat(namespace_of(state), soft, build_heartbeat(received_at=NOW + 5))
    # Still the first lease: 10 s from the start of the term, plus 1 % for clock error.
    assert soft.leases.deadline("e1", "e1-1") == pytest.approx(NOW + 10.1)


def test_an_older_sequence_is_stale_and_a_repeat_is_not() -> None:
    state = state_with(executors=1, shards=0)
    namespace = namespace_of(state)
    soft = new_soft_state(state)
    assert record_heartbeat(namespace, soft, build_heartbeat(sequence=5))
    stale = validate_heartbeat(namespace, soft, build_heartbeat(sequence=4))
    assert isinstance(stale, commands.Refused)
    assert stale.reason is Reason.STALE_SEQUENCE
    assert validate_heartbeat(namespace, soft, build_heartbeat(sequence=5)) is None
