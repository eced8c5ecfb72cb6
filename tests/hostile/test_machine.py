"""A few random request sequences checked against a model of the API, and tests of that model.

`Machine` generates the requests and `World` runs three real nodes; `python -m tests.hostile` runs
thousands of sequences. A `Table` is a routing table: a cursor, the (owner, epoch) of each shard,
the targets of moving shards, and the parked shards.
"""

import pytest

from tests.hostile.__main__ import play
from tests.hostile.machine import Machine
from tests.hostile.model import ExecutorProcess, Model, Table
from tests.hostile.world import World

pytestmark = pytest.mark.long


@pytest.mark.timeout(180)
def test_random_request_sequences_match_the_model():
    with World() as world:
        Machine.world = world
        play(4, first_seed=20_261, steps=20)
    # `play` raises on any mismatch with the model. This checks that all four sequences ran.
    assert Machine.counts["sequences"] >= 4


def table(**owners: tuple[str, int]) -> Table:
    return Table("c:1", dict(owners))


def model() -> Model:
    """A model with executors e1 and e2 and shards a and b, which has seen e1 own a at epoch 5."""
    known = Model(alive={"e1": ExecutorProcess("i"), "e2": ExecutorProcess("j")}, keys={"a", "b"})
    known.check(table(a=("e1", 5)))
    return known


@pytest.mark.parametrize(
    ("routing_table", "expected"),
    [
        # Each table breaks one rule, given `model()`. The text is a part of the error message.
        (table(a=("e1", 4)), "fell"),
        (table(a=("e2", 5)), "changed hands"),
        (table(a=("e3", 6)), "gone"),
        (table(x=("e1", 6)), "never declared"),
        (table(a=("e1", 6), b=("e2", 6)), "given twice"),
        (Table("c:1", parked=frozenset({"b"})), "without a park request"),
    ],
)
def test_model_detects_violations(routing_table: Table, expected: str):
    with pytest.raises(AssertionError, match=expected):
        model().check(routing_table)


def test_model_applies_routing_deltas():
    before = Table("c:1", {"a": ("e1", 5), "b": ("e1", 6), "d": ("e1", 7)}, {"a": "e2"})
    body = {
        "kind": "delta",
        "cursor": "c:2",
        "owners": {"a": ["e2", 8]},
        "moving": {},
        "parked": ["b"],
        "removed": ["d"],
    }
    assert before.updated_by(body) == Table("c:2", {"a": ("e2", 8)}, {}, frozenset({"b"}))
