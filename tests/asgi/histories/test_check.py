"""The check of histories finds each anomaly, and accepts what concurrent clients may see."""

import pytest

from tests.asgi.histories.check import Call, Outcome, find_anomalies


def append(outcome=Outcome.ANSWERED):
    return Call("k", "append", 2, 3, outcome, "x")


def read(at, shown):
    return Call("k", "read", at, at + 1, shown=shown)


def delete(at, outcome=Outcome.ANSWERED):
    return Call("k", "delete", at, at + 1, outcome)


@pytest.mark.parametrize(
    ("calls", "row", "expected"),
    [
        ([append(), read(2.5, []), read(4, ["x"])], ["x"], None),
        ([append(Outcome.UNKNOWN), read(4, [])], ["x"], None),
        ([append(Outcome.UNKNOWN)], [], None),
        ([append(), delete(4), read(6, [])], [], None),
        ([delete(0, Outcome.UNKNOWN), append()], [], None),
        ([append()], [], "lost update"),
        ([delete(0), append()], [], "lost update"),
        ([append(), delete(4, Outcome.REFUSED)], [], "lost update"),
        ([append(Outcome.UNKNOWN), read(4, ["x"])], [], "vanished write"),
        ([append(), read(4, [])], ["x"], "stale read"),
        ([append(Outcome.UNKNOWN), read(4, ["x"]), read(6, [])], ["x"], "stale read"),
        ([append(), delete(4)], ["x"], "undone deletion"),
        ([append(), delete(4), read(6, ["x"])], [], "undone deletion"),
        ([append(Outcome.REFUSED)], ["x"], "saved refusal"),
        ([append()], ["x", "x"], "duplicate"),
    ],
)
def test_anomalies(calls, row, expected):
    names = [anomaly.name for anomaly in find_anomalies(calls, {"k": row})]
    assert names == ([expected] if expected else [])
