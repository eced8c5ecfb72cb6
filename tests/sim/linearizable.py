"""A linearizability checker: Wing and Gong's search with Lowe's memoization.

The Raft simulation uses it on the reads and writes of its clients. Their *history* is linearizable
if some order of the operations explains every result, with each taking effect between its call and
its return.

The caller supplies a model of the operations. An operation with an unknown outcome may take effect
at any time after its call, or never.
"""

import math
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final

STEPS_MAX: Final = 200_000
"""Limits a search to about a second. A few hundred operations take a few thousand steps."""

UNKNOWN: Final = object()
"""The result of an operation whose outcome the client never learned."""


@dataclass(frozen=True, slots=True)
class Operation:
    """A client's operation on one key, with its result."""

    client: str
    name: str
    argument: Any
    called_s: float
    result: Any = UNKNOWN
    returned_s: float = math.inf

    def __str__(self) -> str:
        result = "?" if self.result is UNKNOWN else repr(self.result)
        span = f"{self.called_s:.4f}-{self.returned_s:.4f}"
        return f"{self.client} {self.name}({self.argument!r}) -> {result} [{span}]"


type Model[State: Hashable] = Callable[[State, Operation], State | None]
"""Returns the next state, or None if the operation's result is impossible in this state.

An UNKNOWN result is always possible.
"""


class Undecided(Exception):  # noqa: N818 - an outcome of the search, not an error in it
    """The search reached its step limit without a verdict."""


class _Entry:
    """A call or return in the list of operations not yet linearized."""

    __slots__ = ("after", "before", "end", "number", "operation")

    def __init__(self, operation: Operation | None, number: int, end: _Entry | None) -> None:
        self.operation = operation
        """The operation of a call. None for a return, and for the head of the list."""
        self.number = number
        """The operation's position in the history."""
        self.end = end
        """For a call, its matching return, if any."""
        self.before: _Entry | None = None
        self.after: _Entry | None = None


def find_conflict[State: Hashable](
    operations: Iterable[Operation], model: Model[State], initial: State
) -> str | None:
    """Return None if the history is linearizable, or else the conflict. May raise Undecided.

    The search walks the calls and returns in time order. At a call, it tries that operation as the
    next in the linear order. Reaching the return of an operation that is not yet ordered is a dead
    end, so it undoes its last choice.
    """
    history = list(operations)
    head = _build_list(history)
    # Only operations with a known result must get a place in the order.
    unordered_count = sum(operation.result is not UNKNOWN for operation in history)
    state = initial
    ordered_bits = 0  # one bit per ordered operation
    tried: set[tuple[int, State | None]] = set()  # (ordered operations, resulting state)
    ordered: list[tuple[_Entry, State]] = []  # each chosen call, with the state before it
    # For the error message: the number of ordered operations, the stuck one and the state.
    deepest_dead_end: tuple[int, Operation | None, State] = (-1, None, initial)
    entry = head.after
    steps = 0
    while unordered_count:
        steps += 1
        if steps > STEPS_MAX:
            raise Undecided(f"{len(history)} operations, {steps} steps")
        if entry is None:  # impossible: the return of an unordered operation stops the walk first
            raise AssertionError("walked past the end of the list")
        if entry.operation is not None:  # a call
            next_state = model(state, entry.operation)
            bit = 1 << entry.number
            # An operation with an unknown result and no effect need not be linearized.
            can_skip = next_state == state and entry.operation.result is UNKNOWN
            choice = (ordered_bits | bit, next_state)
            if next_state is not None and not can_skip and choice not in tried:
                tried.add(choice)
                ordered.append((entry, state))
                state, ordered_bits = next_state, ordered_bits | bit
                unordered_count -= entry.operation.result is not UNKNOWN
                _unlink(entry)
                entry = head.after
            else:
                entry = entry.after
            continue
        # A return: backtrack.
        if len(ordered) > deepest_dead_end[0]:
            deepest_dead_end = (len(ordered), history[entry.number], state)
        if not ordered:
            break
        call, state = ordered.pop()
        ordered_bits &= ~(1 << call.number)
        unordered_count += history[call.number].result is not UNKNOWN
        _relink(call)
        entry = call.after
    if not unordered_count:
        return None
    count, stuck, stuck_state = deepest_dead_end
    progress = f"after {count} of {len(history)} operations"
    return f"{progress}, in state {stuck_state!r}, nothing explains {stuck}"


def _build_list(operations: list[Operation]) -> _Entry:
    """List calls and returns by time, with calls first on a tie."""
    call_rank, return_rank = 0, 1
    moments: list[tuple[float, int, _Entry]] = []
    for number, operation in enumerate(operations):
        end = None
        if operation.result is not UNKNOWN:
            end = _Entry(None, number, None)
            moments.append((operation.returned_s, return_rank, end))
        moments.append((operation.called_s, call_rank, _Entry(operation, number, end)))
    moments.sort(key=lambda moment: moment[:2])
    head = last = _Entry(None, -1, None)
    for _, _, entry in moments:
        last.after, entry.before = entry, last
        last = entry
    return head


def _unlink(call: _Entry) -> None:
    """Unlink a call and its return."""
    for entry in (call, call.end):
        if entry is not None:
            if entry.before is not None:
                entry.before.after = entry.after
            if entry.after is not None:
                entry.after.before = entry.before


def _relink(call: _Entry) -> None:
    """Undo the most recent `_unlink`."""
    for entry in (call.end, call):
        if entry is not None:
            if entry.before is not None:
                entry.before.after = entry
            if entry.after is not None:
                entry.after.before = entry
