"""The state machine's rules for the mass-failure alarm.

When many executors go silent together, the leader raises an alarm that pauses failover
(`is_holding`). `ProceedMassFailure` ends the pause and marks the listed incarnations as `given_up`,
which lets their shards move. `EndMassFailure` clears the alarm.

In an outcome, `created` says that a new alarm was raised, and `count` is the number of incarnations
given up. The executors are e1 to e4, and the incarnations of e1 are e1-1, e1-2 and so on.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.types import Incarnation, MassFailure
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    events_after_revision,
    expect_refusal,
    namespace_of,
    state_with,
)
from tests.core.command_builders import AT_MS, NS

# Three of four executors are silent. `executors` is only a sample of them, for display.
RAISE_ALARM = commands.RaiseMassFailure(
    namespace=NS, silent=3, total=4, executors=("e1", "e2"), at_ms=AT_MS
)
END_ALARM = commands.EndMassFailure(namespace=NS, at_ms=AT_MS + 2)
NO_EFFECT = commands.Applied(resource=NS, created=False, count=0)


def proceed_command(*executors: str) -> commands.ProceedMassFailure:
    """An operator's decision to give up the first incarnation of each executor."""
    return commands.ProceedMassFailure(
        namespace=NS,
        given_up=tuple(Incarnation(name, f"{name}-1") for name in executors),
        reason="rack 4",
        by="ops",
        at_ms=AT_MS + 1,
    )


def alarm_of(state: ClusterState) -> MassFailure | None:
    return namespace_of(state).info.mass_failure


def given_up_executors(state: ClusterState) -> list[str]:
    return [record.id for record in namespace_of(state).executors.values() if record.given_up]


def test_alarm_is_raised_once_with_counts_and_names() -> None:
    state = state_with(executors=4, shards=4)
    namespace = namespace_of(state)
    assert apply_ok(state, RAISE_ALARM).created
    assert alarm_of(state) == MassFailure(since_ms=AT_MS, silent=3, total=4, executors=("e1", "e2"))
    revision = namespace.revision
    later = replace(RAISE_ALARM, silent=4, at_ms=AT_MS + 9)
    assert apply_ok(state, later) == NO_EFFECT
    assert namespace.revision == revision
    (event,) = (e for e in namespace.events if e.kind is EventKind.MASS_FAILURE_RAISED)
    assert event.detail == "3 of 4 executors are silent"


def test_proceed_marks_only_listed_incarnations() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE_ALARM)
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    # The command lists e2-1, which has been superseded, and e9, which does not exist.
    assert apply_ok(state, proceed_command("e1", "e2", "e9")).count == 1
    assert given_up_executors(state) == ["e1"]
    alarm = alarm_of(state)
    assert alarm is not None
    assert alarm.is_holding is False
    assert alarm.by == "ops"
    assert alarm.reason == "rack 4"
    assert alarm.proceeded_ms == AT_MS + 1
    revision = namespace_of(state).revision
    assert apply_ok(state, proceed_command("e1")) == NO_EFFECT
    assert namespace_of(state).revision == revision
    assert apply_ok(state, proceed_command("e3")).count == 1
    assert given_up_executors(state) == ["e1", "e3"]


def test_proceed_without_executors_ends_hold() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE_ALARM)
    assert apply_ok(state, proceed_command()).count == 0
    alarm = alarm_of(state)
    assert alarm is not None
    assert not alarm.is_holding


def test_proceed_and_end_without_alarm_change_nothing() -> None:
    state = state_with(executors=4, shards=4)
    before = state.image()
    for command in (proceed_command("e1"), END_ALARM):
        assert apply_ok(state, command) == NO_EFFECT
    assert state.image() == before


def test_an_alarm_raised_after_a_proceed_pauses_failover_again_and_keeps_given_up_flags() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE_ALARM)
    apply_ok(state, proceed_command("e1"))
    revision = namespace_of(state).revision
    assert apply_ok(state, replace(RAISE_ALARM, at_ms=AT_MS + 5)).created
    alarm = alarm_of(state)
    assert alarm is not None
    assert alarm.is_holding
    assert alarm.since_ms == AT_MS + 5
    assert given_up_executors(state) == ["e1"]
    assert [event.kind for event in events_after_revision(state, revision)] == [
        EventKind.MASS_FAILURE_RAISED
    ]


def test_end_clears_given_up_flags() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE_ALARM)
    apply_ok(state, proceed_command("e1"))
    revision = namespace_of(state).revision
    apply_ok(state, END_ALARM)
    assert alarm_of(state) is None
    assert given_up_executors(state) == []
    assert [event.kind for event in events_after_revision(state, revision)] == [
        EventKind.MASS_FAILURE_OVER
    ]


def test_restart_clears_given_up_flag() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE_ALARM)
    apply_ok(state, proceed_command("e1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert given_up_executors(state) == []


def test_an_alarm_of_an_unknown_namespace_is_refused() -> None:
    state = state_with(executors=1, shards=1)
    outcome = expect_refusal(state, replace(RAISE_ALARM, namespace="other"))
    assert outcome.reason is Reason.NAMESPACE_NOT_FOUND
