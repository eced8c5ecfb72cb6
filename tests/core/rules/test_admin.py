"""The state machine's rules for policy changes, drains, cordons and balancer pauses.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, and e1 runs on host
h1. An outcome's `count` is the number of shards, drains, cordons or pauses that the command
affected, and its `created` is false for a repeat. Its `resource` is, for a drain, the drain's id.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import Pause, TargetKind
from coordinator.core.rules.admin import TARGETS_MAX
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    executor_status,
    expect_refusal,
    namespace_of,
    owners_by_key,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS

# Policy.


def test_policy_update_checks_version() -> None:
    state = state_without_executors()
    apply_ok(state, cmd.set_policy(Policy(drain_in_flight=1), expected_version=1))
    assert namespace_of(state).info.policy_version == 2
    stale = expect_refusal(state, cmd.set_policy(Policy(drain_in_flight=2), expected_version=1))
    assert stale.reason is Reason.PRECONDITION_FAILED
    # Without an expected version, the update is unconditional.
    apply_ok(state, cmd.set_policy(Policy(drain_in_flight=2)))
    assert namespace_of(state).info.policy.drain_in_flight == 2


def test_identical_policy_changes_nothing() -> None:
    state = state_without_executors()
    namespace = namespace_of(state)
    revision = namespace.revision
    apply_ok(state, cmd.set_policy(Policy()))
    assert (namespace.revision, namespace.info.policy_version) == (revision, 1)


def test_the_lease_bound_keeps_the_longest_lease_until_the_current_policy_is_settled() -> None:
    """`SettleLease` records that all leases granted under earlier policies have expired."""
    state = state_without_executors(policy=Policy(lease_ttl_s=10))
    namespace = namespace_of(state)
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=20)))
    apply_ok(state, cmd.set_policy(Policy(lease_ttl_s=5)))
    assert namespace.info.lease_bound_s == 20
    # The two changes made policy versions 2 and 3. Only the current one can be settled.
    stale = expect_refusal(state, commands.SettleLease(namespace=NS, policy_version=2))
    assert stale.reason is Reason.PRECONDITION_FAILED
    apply_ok(state, commands.SettleLease(namespace=NS, policy_version=3))
    assert namespace.info.lease_bound_s == 5
    revision = namespace.revision
    apply_ok(state, commands.SettleLease(namespace=NS, policy_version=3))
    assert namespace.revision == revision


# Drains and cordons.


def test_second_drain_keeps_first_id() -> None:
    state = state_with(executors=1, shards=0)
    assert apply_ok(state, replace(cmd.drain("e1"), id="first")).created
    outcome = apply_ok(state, replace(cmd.drain("e1"), id="second", reason="again", by="someone"))
    assert outcome == commands.Applied(resource="first", created=False)


def test_undrain_reports_whether_drain_existed() -> None:
    state = state_with(executors=1, shards=0)
    apply_ok(state, replace(cmd.drain("e1"), id="drain-1"))
    outcome = apply_ok(state, cmd.undrain("e1"))
    assert (outcome.resource, outcome.count) == ("drain-1", 1)
    assert apply_ok(state, cmd.undrain("e1")).count == 0


def test_a_drained_executor_gets_no_shards_until_it_is_undrained() -> None:
    state = state_with(executors=2, shards=2, are_placed=False)
    apply_ok(state, cmd.drain("e1"))
    assert assign_shards(state, ("0", "e1")).count == 0
    apply_ok(state, cmd.undrain("e1"))
    assert assign_shards(state, ("0", "e1")).count == 1


def test_a_cordoned_executor_keeps_its_shards_and_gets_no_new_ones() -> None:
    state = state_with(executors=2, shards=2)
    assert apply_ok(state, cmd.cordon("e1")).created
    assert not apply_ok(state, cmd.cordon("e1")).created
    assert executor_status(state, "e1") == "cordoned"
    assert start_handoff(state, "1", target="e1").count == 0
    assert owners_by_key(state)["0"] == "e1"
    assert apply_ok(state, cmd.uncordon("e1")).count == 1
    assert apply_ok(state, cmd.uncordon("e1")).count == 0
    assert start_handoff(state, "1", target="e1").count == 1


def test_empty_host_can_be_drained_or_cordoned() -> None:
    state = state_without_executors(shards=1)
    apply_ok(state, cmd.drain("h1", TargetKind.HOST))
    apply_ok(state, cmd.cordon("h2", TargetKind.HOST))
    apply_ok(state, cmd.join("e1"))
    apply_ok(state, cmd.join("e2"))
    assert (executor_status(state, "e1"), executor_status(state, "e2")) == ("drained", "cordoned")
    assert assign_shards(state, ("0", "e1"), ("0", "e2")).count == 0


@pytest.mark.parametrize("action", [cmd.drain("e9"), cmd.cordon("e9")])
def test_unknown_executor_cannot_be_drained_or_cordoned(action: commands.Command) -> None:
    refusal = expect_refusal(state_with(executors=1, shards=0), action)
    assert refusal.reason is Reason.EXECUTOR_NOT_FOUND


def test_a_drain_counts_the_shards_that_left_and_is_done_when_all_are_gone() -> None:
    state = state_with(executors=2, shards=4)
    apply_ok(state, cmd.drain("e1"))
    apply_ok(state, cmd.drain("h1", TargetKind.HOST))
    assert executor_status(state, "e1") == "draining"
    for key in ("0", "2"):
        start_handoff(state, key, target="e2", cause=Cause.DRAIN)
        assert executor_status(state, "e1") == "draining"
        acknowledge_release(state, key)
    assert executor_status(state, "e1") == "drained"
    moved = {drain.target: drain.moved for drain in namespace_of(state).drains.values()}
    assert moved == {"e1": 2, "h1": 2}


def test_an_executor_is_still_draining_while_a_shard_is_moving_to_it() -> None:
    state = state_with(executors=2, shards=2)
    start_handoff(state, "1", target="e1")
    apply_ok(state, cmd.drain("e1"))
    start_handoff(state, "0", target="e2", cause=Cause.DRAIN)
    acknowledge_release(state, "0")
    assert executor_status(state, "e1") == "draining"


def test_leaving_executor_is_draining() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.announce_leaving("e1"))
    assert executor_status(state, "e1") == "draining"
    assert start_handoff(state, "1", target="e1").count == 0


def test_drains_and_cordons_are_bounded() -> None:
    state = state_without_executors()
    for number in range(TARGETS_MAX):
        state.apply(cmd.drain(f"x{number}", TargetKind.HOST))
        state.apply(cmd.cordon(f"x{number}", TargetKind.HOST))
    for action in (cmd.drain("h1", TargetKind.HOST), cmd.cordon("h1", TargetKind.HOST)):
        assert expect_refusal(state, action).reason is Reason.QUOTA_EXCEEDED


# Pausing.


def test_a_second_pause_replaces_the_first_and_a_resume_ends_it() -> None:
    state = state_without_executors()
    pause = commands.PauseBalancer(namespace=NS, reason="r", by="ops", at_ms=1, until_ms=None)
    apply_ok(state, pause)
    apply_ok(state, replace(pause, until_ms=5))
    assert namespace_of(state).info.pause == Pause(reason="r", by="ops", since_ms=1, until_ms=5)
    assert apply_ok(state, commands.ResumeBalancer(namespace=NS)).count == 1
    assert namespace_of(state).info.pause is None
    assert apply_ok(state, commands.ResumeBalancer(namespace=NS)).count == 0
