"""The state machine's rules for the mass-failure alarm.

When many executors go silent together, the leader raises an alarm that pauses failover
(`is_holding`). `ProceedMassFailure` ends the pause and marks the listed incarnations as `given_up`,
which lets their shards move. `EndMassFailure` clears the alarm.

`apply_ok` applies a command and asserts that it succeeds. In its outcome, `created` says that a new
alarm was raised, and `count` is the number of incarnations given up. A plain `Applied(resource=NS)`
and an unchanged revision show that a command had no effect. The executors are e1 to e4, with
incarnations e1-1, e1-2 and so on.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.model.events import EventKind, position_at
from coordinator.core.model.types import Incarnation, MassFailure
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, expect_refusal, namespace_of, state_with
from tests.core.command_builders import AT_MS, NS

RAISE = commands.RaiseMassFailure(
    namespace=NS, silent=3, total=4, executors=("e1", "e2"), at_ms=AT_MS
)
END = commands.EndMassFailure(namespace=NS, at_ms=AT_MS + 2)


def proceed(*executors: str, number: int = 1) -> commands.ProceedMassFailure:
    return commands.ProceedMassFailure(
        namespace=NS,
        given_up=tuple(Incarnation(name, f"{name}-{number}") for name in executors),
        reason="rack 4",
        by="ops",
        at_ms=AT_MS + 1,
    )


def alarm(state: ClusterState) -> MassFailure | None:
    return namespace_of(state).info.mass_failure


def given_up(state: ClusterState) -> list[str]:
    return [record.id for record in namespace_of(state).executors.values() if record.given_up]


def event_kinds_since(state: ClusterState, since: int) -> list[EventKind]:
    return [event.kind for event in namespace_of(state).events.after(position_at(since))]


def test_alarm_is_raised_once_with_counts_and_names() -> None:
    state = state_with(executors=4, shards=4)
    assert apply_ok(state, RAISE).created
    assert alarm(state) == MassFailure(since_ms=AT_MS, silent=3, total=4, executors=("e1", "e2"))
    revision = namespace_of(state).revision
    later = replace(RAISE, silent=4, at_ms=AT_MS + 9)
    assert apply_ok(state, later) == commands.Applied(resource=NS)
    assert namespace_of(state).revision == revision
    (event,) = (e for e in namespace_of(state).events if e.kind is EventKind.MASS_FAILURE_RAISED)
    assert event.detail == "3 of 4 executors are silent"


def test_proceed_marks_only_listed_incarnations() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE)
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    # The command lists e2-1, which has been superseded, and e9, which does not exist.
    assert apply_ok(state, proceed("e1", "e2", "e9")).count == 1
    assert given_up(state) == ["e1"]
    current = alarm(state)
    assert current is not None
    assert (current.is_holding, current.by, current.reason, current.proceeded_ms) == (
        False,
        "ops",
        "rack 4",
        AT_MS + 1,
    )
    revision = namespace_of(state).revision
    assert apply_ok(state, proceed("e1")) == commands.Applied(resource=NS)
    assert namespace_of(state).revision == revision
    assert apply_ok(state, proceed("e3")).count == 1
    assert given_up(state) == ["e1", "e3"]


def test_proceed_without_executors_ends_hold() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE)
    assert apply_ok(state, proceed()).count == 0
    current = alarm(state)
    assert current is not None
    assert not current.is_holding


def test_proceed_and_end_without_alarm_change_nothing() -> None:
    state = state_with(executors=4, shards=4)
    before = state.image()
    for command in (proceed("e1"), END):
        assert apply_ok(state, command) == commands.Applied(resource=NS)
    assert state.image() == before


def test_new_alarm_keeps_given_up_flags() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE)
    apply_ok(state, proceed("e1"))
    revision = namespace_of(state).revision
    assert apply_ok(state, replace(RAISE, at_ms=AT_MS + 5)).created
    current = alarm(state)
    assert current is not None
    assert current.is_holding
    assert current.since_ms == AT_MS + 5
    assert given_up(state) == ["e1"]
    assert event_kinds_since(state, revision) == [EventKind.MASS_FAILURE_RAISED]


def test_end_clears_given_up_flags() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE)
    apply_ok(state, proceed("e1"))
    revision = namespace_of(state).revision
    apply_ok(state, END)
    assert alarm(state) is None
    assert given_up(state) == []
    assert event_kinds_since(state, revision) == [EventKind.MASS_FAILURE_OVER]


def test_restart_clears_given_up_flag() -> None:
    state = state_with(executors=4, shards=4)
    apply_ok(state, RAISE)
    apply_ok(state, proceed("e1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert given_up(state) == []


def test_an_alarm_of_an_unknown_namespace_is_refused() -> None:
    state = state_with(executors=1, shards=1)
    outcome = expect_refusal(state, replace(RAISE, namespace="other"))
    assert outcome.reason is commands.Reason.NAMESPACE_NOT_FOUND
