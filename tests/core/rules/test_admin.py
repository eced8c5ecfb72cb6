"""The state machine's rules for policy changes, drains, cordons and balancer pauses.

`applied` and `refused` apply a command and assert that outcome; an outcome's `count` is the number
of records affected. `fleet(executors, shards)` deals shards to e1, e2, ... in turn, on hosts h1,
h2, ... `start` begins a handoff and returns how many began, and `release` acknowledges the owner's
stop.
"""

import pytest

from coordinator.core import commands as c
from coordinator.core.commands import Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Pause, TargetKind
from coordinator.core.rules.admin import TARGETS_MAX
from coordinator.core.state_machine import ClusterState
from tests.core.builders import (
    AT_MS,
    NS,
    applied,
    assign,
    cordon,
    drain,
    empty,
    fleet,
    join,
    leaving,
    namespace_of,
    owners,
    refused,
    release,
    set_policy,
    start,
    uncordon,
    undrain,
)


def status(state: ClusterState, executor: str) -> str:
    return namespace_of(state).status_of(namespace_of(state).executors[executor])


# Policy.


def test_policy_update_checks_version() -> None:
    state = empty()
    # `version` is the policy version that the update expects. Without it, nothing is checked.
    applied(state, set_policy(Policy(drain_in_flight=1), version=1))
    assert namespace_of(state).info.policy_version == 2
    stale = refused(state, set_policy(Policy(drain_in_flight=2), version=1))
    assert stale.reason is Reason.PRECONDITION_FAILED
    applied(state, set_policy(Policy(drain_in_flight=2)))
    assert namespace_of(state).info.policy.drain_in_flight == 2


def test_identical_policy_changes_nothing() -> None:
    state = empty()
    revision = namespace_of(state).revision
    applied(state, set_policy(Policy()))
    assert (namespace_of(state).revision, namespace_of(state).info.policy_version) == (revision, 1)


def test_the_lease_bound_keeps_the_longest_lease_until_the_current_policy_is_settled() -> None:
    """`SettleLease` records that all leases granted under earlier policies have expired."""
    state = empty(policy=Policy(lease_ttl_s=10))
    applied(state, set_policy(Policy(lease_ttl_s=20)))
    applied(state, set_policy(Policy(lease_ttl_s=5)))
    assert namespace_of(state).info.lease_bound_s == 20
    # The two changes made policy versions 2 and 3. Only the current one can be settled.
    stale = refused(state, c.SettleLease(namespace=NS, policy_version=2))
    assert stale.reason is Reason.PRECONDITION_FAILED
    applied(state, c.SettleLease(namespace=NS, policy_version=3))
    assert namespace_of(state).info.lease_bound_s == 5
    revision = namespace_of(state).revision
    applied(state, c.SettleLease(namespace=NS, policy_version=3))
    assert namespace_of(state).revision == revision


# Drains and cordons.


def test_second_drain_keeps_first_id() -> None:
    state = fleet(executors=1, shards=0)
    assert applied(state, drain("e1")).created
    second = applied(
        state,
        c.StartDrain(
            namespace=NS,
            id="other",
            kind=TargetKind.EXECUTOR,
            target="e1",
            reason="again",
            by="someone",
            at_ms=AT_MS,
        ),
    )
    # `resource` is the id of the drain in effect. The builder gave the first the id "drain-e1".
    assert (second.resource, second.created) == ("drain-e1", False)


def test_undrain_reports_whether_drain_existed() -> None:
    state = fleet(executors=1, shards=0)
    applied(state, drain("e1"))
    result = applied(state, undrain("e1"))
    assert (result.resource, result.count) == ("drain-e1", 1)
    assert applied(state, undrain("e1")).count == 0


def test_a_drained_executor_gets_no_shards_until_it_is_undrained() -> None:
    state = fleet(executors=2, shards=2, are_placed=False)
    applied(state, drain("e1"))
    assert assign(state, ("0", "e1")).count == 0
    applied(state, undrain("e1"))
    assert assign(state, ("0", "e1")).count == 1


def test_a_cordoned_executor_keeps_its_shards_and_gets_no_new_ones() -> None:
    state = fleet(executors=2, shards=2)
    assert applied(state, cordon("e1")).created
    assert not applied(state, cordon("e1")).created
    assert status(state, "e1") == "cordoned"
    assert start(state, "1", "e1") == 0
    assert owners(state)["0"] == "e1"
    assert applied(state, uncordon("e1")).count == 1
    assert applied(state, uncordon("e1")).count == 0
    assert start(state, "1", "e1") == 1


def test_empty_host_can_be_drained_or_cordoned() -> None:
    state = empty(shards=1)
    applied(state, drain("h1", TargetKind.HOST))
    applied(state, cordon("h2", TargetKind.HOST))
    applied(state, join("e1"))
    applied(state, join("e2"))
    assert (status(state, "e1"), status(state, "e2")) == ("drained", "cordoned")
    assert assign(state, ("0", "e1"), ("0", "e2")).count == 0


@pytest.mark.parametrize("action", [drain("e9"), cordon("e9")])
def test_unknown_executor_cannot_be_drained_or_cordoned(action: c.Command) -> None:
    assert refused(fleet(executors=1, shards=0), action).reason is Reason.EXECUTOR_NOT_FOUND


def test_a_drain_counts_the_shards_that_left_and_is_done_when_all_are_gone() -> None:
    state = fleet(executors=2, shards=4)
    applied(state, drain("e1"))
    applied(state, drain("h1", TargetKind.HOST))
    assert status(state, "e1") == "draining"
    for key in ("0", "2"):
        start(state, key, "e2", Cause.DRAIN)
        assert status(state, "e1") == "draining"
        release(state, key)
    assert status(state, "e1") == "drained"
    moved = {
        kind: drain_record.moved for (kind, _), drain_record in namespace_of(state).drains.items()
    }
    assert moved == {TargetKind.EXECUTOR: 2, TargetKind.HOST: 2}


def test_an_executor_is_still_draining_while_a_shard_is_moving_to_it() -> None:
    state = fleet(executors=2, shards=2)
    start(state, "1", "e1")
    applied(state, drain("e1"))
    start(state, "0", "e2", Cause.DRAIN)
    release(state, "0")
    assert status(state, "e1") == "draining"


def test_leaving_executor_is_draining() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, leaving("e1"))
    assert status(state, "e1") == "draining"
    assert start(state, "1", "e1") == 0


def test_drains_and_cordons_are_bounded() -> None:
    state = empty()
    for number in range(TARGETS_MAX):
        state.apply(drain(f"x{number}", TargetKind.HOST))
        state.apply(cordon(f"x{number}", TargetKind.HOST))
    for action in (drain("h1", TargetKind.HOST), cordon("h1", TargetKind.HOST)):
        assert refused(state, action).reason is Reason.QUOTA_EXCEEDED


# Pausing.


def test_a_second_pause_replaces_the_first_and_a_resume_ends_it() -> None:
    state = empty()
    for until_ms in (None, 5):
        applied(
            state,
            c.PauseBalancer(namespace=NS, reason="r", by="ops", at_ms=1, until_ms=until_ms),
        )
    assert namespace_of(state).info.pause == Pause(reason="r", by="ops", since_ms=1, until_ms=5)
    assert applied(state, c.ResumeBalancer(namespace=NS)).count == 1
    assert namespace_of(state).info.pause is None
    assert applied(state, c.ResumeBalancer(namespace=NS)).count == 0
