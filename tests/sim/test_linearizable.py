"""The linearizability checker accepts exactly the linearizable histories.

`find_conflict` returns None for a linearizable history, and otherwise a description. The model here
is one register that starts at 0. An `UNKNOWN` result means that the client got no response, so the
operation may take effect at any later time, or never.
"""

import itertools
import random

import pytest

from tests.sim import linearizable
from tests.sim.linearizable import UNKNOWN, Operation, Undecided, find_conflict


def register_model(state, operation):
    """Model a register: return the next state, or None if the operation's result is impossible."""
    match operation.name:
        case "write":
            return operation.argument
        case "swap":  # compare and set: (expected, value) -> whether it was set
            expected, value = operation.argument
            if operation.result not in (UNKNOWN, state == expected):
                return None
            return value if state == expected else state
        case _:
            return state if operation.result in (UNKNOWN, state) else None


def build_operation(name, argument, result, during):
    """`during` is (call time, return time). A return time of None means an unknown result."""
    called_s, returned_s = during
    if returned_s is None:
        return Operation("client", name, argument, called_s)
    return Operation("client", name, argument, called_s, result, returned_s)


def write(value, *, during):
    return build_operation("write", value, "ok", during)


def read(*, returns, during):
    return build_operation("read", None, returns, during)


def swap(*, expected, value, succeeds=UNKNOWN, during):
    return build_operation("swap", (expected, value), succeeds, during)


LINEARIZABLE = {
    "nothing": [],
    "one after the other": [
        write(1, during=(0, 1)),
        read(returns=1, during=(2, 3)),
        write(2, during=(4, 5)),
        read(returns=2, during=(6, 7)),
    ],
    "a read during a write sees the old or the new value": [
        write(1, during=(0, 10)),
        read(returns=0, during=(1, 2)),
        read(returns=1, during=(3, 4)),
    ],
    "an unknown write that is seen late": [
        write(1, during=(0, None)),
        read(returns=0, during=(5, 6)),
        read(returns=1, during=(7, 8)),
    ],
    "an unknown write that never happened": [
        write(1, during=(0, None)),
        read(returns=0, during=(5, 6)),
    ],
    "an unknown swap explains another's failure": [
        swap(expected=0, value=1, during=(0, None)),
        swap(expected=0, value=2, succeeds=False, during=(3, 4)),
        read(returns=1, during=(5, 6)),
    ],
    "a return and a call at the same time are concurrent": [
        write(1, during=(0, 5)),
        read(returns=0, during=(5, 6)),
    ],
}
NOT_LINEARIZABLE = {
    "a lost write": [write(1, during=(0, 1)), read(returns=0, during=(2, 3))],
    "a stale read after a fresh one": [
        write(1, during=(0, 10)),
        read(returns=1, during=(1, 2)),
        read(returns=0, during=(3, 4)),
    ],
    "a value that was never written": [read(returns=7, during=(0, 1))],
    "two winners of one swap": [
        swap(expected=0, value=1, succeeds=True, during=(0, 5)),
        swap(expected=0, value=2, succeeds=True, during=(0, 5)),
    ],
    "two orders of two writes": [
        write(1, during=(0, 10)),
        write(2, during=(0, 10)),
        read(returns=1, during=(11, 12)),
        read(returns=2, during=(13, 14)),
    ],
    "an unknown write that is undone again": [
        write(1, during=(0, None)),
        read(returns=1, during=(2, 3)),
        read(returns=0, during=(4, 5)),
    ],
    "an unknown write seen before its call": [
        read(returns=1, during=(0, 1)),
        write(1, during=(2, None)),
    ],
}


@pytest.mark.parametrize("history", LINEARIZABLE.values(), ids=LINEARIZABLE)
def test_linearizable_history_is_accepted(history):
    assert find_conflict(history, register_model, initial=0) is None


@pytest.mark.parametrize("history", NOT_LINEARIZABLE.values(), ids=NOT_LINEARIZABLE)
def test_non_linearizable_history_is_rejected(history):
    violation = find_conflict(history, register_model, initial=0)
    assert violation is not None
    assert "nothing explains" in violation


def is_valid_order(ordering, state):
    latest_call_s = -1.0
    for operation in ordering:
        # It cannot follow an operation that was called after it had returned.
        if operation.returned_s < latest_call_s:
            return False
        latest_call_s = max(latest_call_s, operation.called_s)
        state = register_model(state, operation)
        if state is None:
            return False
    return True


def is_linearizable_by_brute_force(operations, initial):
    """Try every order with every subset of the unknown operations."""
    completed = [operation for operation in operations if operation.result is not UNKNOWN]
    unknown = [operation for operation in operations if operation.result is UNKNOWN]
    for count in range(len(unknown) + 1):
        for chosen in itertools.combinations(unknown, count):
            orderings = itertools.permutations([*completed, *chosen])
            if any(is_valid_order(ordering, initial) for ordering in orderings):
                return True
    return False


def random_operation(rng):
    # The fractions keep times distinct, because the reference does not handle ties.
    called_s = rng.randint(0, 8) + rng.random() / 2
    returned_s = called_s + rng.randint(1, 6) + rng.random() / 2
    during = (called_s, None if rng.random() < 0.3 else returned_s)
    match rng.choice(("write", "read", "swap")):
        case "write":
            return write(rng.randint(1, 2), during=during)
        case "read":
            return read(returns=rng.randint(0, 2), during=during)
        case _:
            expected, value = rng.randint(0, 2), rng.randint(1, 2)
            return swap(expected=expected, value=value, succeeds=rng.random() < 0.5, during=during)


def test_checker_agrees_with_brute_force():
    rng = random.Random(1)
    verdicts = {True: 0, False: 0}
    for _ in range(600):
        operations = [random_operation(rng) for _ in range(rng.randint(2, 5))]
        expected = is_linearizable_by_brute_force(operations, initial=0)
        assert (find_conflict(operations, register_model, initial=0) is None) == expected, (
            operations
        )
        verdicts[expected] += 1
    assert min(verdicts.values()) > 100  # both verdicts were common


def long_history(rng, count, unknown_ratio):
    """Generate a linearizable history that spans `count / 2` seconds.

    `unknown_ratio` is the fraction of operations without a response.
    """
    moments = sorted((rng.uniform(0, count / 2), number) for number in range(count))
    state, operations = 0, []
    for effect_s, number in moments:
        called_s, returned_s = effect_s - rng.random(), effect_s + rng.random()
        during = (called_s, None if rng.random() < unknown_ratio else returned_s)
        if rng.random() < 0.5:
            state = number + 1
            operations.append(write(state, during=during))
        else:
            operations.append(read(returns=state, during=during))
    return operations


def test_three_hundred_operations_are_judged_within_the_step_limit():
    rng = random.Random(2)
    operations = long_history(rng, count=300, unknown_ratio=0.02)
    assert find_conflict(operations, register_model, initial=0) is None
    completed = [operation for operation in operations if operation.result is not UNKNOWN]
    first_read = next(operation for operation in completed if operation.name == "read")
    stale_read = read(returns=first_read.result, during=(148.0, 149.0))  # near the end of the 150 s
    assert find_conflict([*operations, stale_read], register_model, initial=0) is not None


def test_search_raises_undecided_at_the_step_limit(monkeypatch):
    monkeypatch.setattr(linearizable, "STEPS_MAX", 100)
    with pytest.raises(Undecided, match="300 operations"):
        find_conflict(
            long_history(random.Random(3), count=300, unknown_ratio=0.0), register_model, initial=0
        )
