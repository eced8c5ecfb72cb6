"""A few random request sequences checked against a model of the API, and tests of that model.

`RequestMachine` generates the requests and `ThreadedCluster` runs three real nodes. `python -m
tests.hostile` runs thousands of sequences.

`Model` tracks one namespace from requests and responses. Its `check_and_record` raises if a routing
table breaks a guarantee, given the tables that it saw before.
"""

import pytest

from tests.hostile.__main__ import run_sequences
from tests.hostile.machine import RequestMachine
from tests.hostile.model import ExecutorProcess, Model, Ownership, RoutingTable
from tests.hostile.threaded_cluster import ThreadedCluster

pytestmark = pytest.mark.long


def test_random_request_sequences_match_the_model():
    with ThreadedCluster() as cluster:
        RequestMachine.cluster = cluster
        # This raises on any mismatch with the model.
        run_sequences(sequences=4, first_seed=20_261, steps=20)
    assert RequestMachine.counts["sequences"] >= 4


def table_with(**owners: Ownership) -> RoutingTable:
    return RoutingTable(cursor="c:1", owners=owners)


def model_that_saw_a_on_e1_at_epoch_5() -> Model:
    """The executors are e1 and e2, with the incarnations i and j. The shards are a and b."""
    model = Model(alive={"e1": ExecutorProcess("i"), "e2": ExecutorProcess("j")}, keys={"a", "b"})
    model.check_and_record(table_with(a=Ownership("e1", epoch=5)))
    return model


@pytest.mark.parametrize(
    ("routing_table", "expected"),
    [
        # Each table breaks one rule. The text is a part of the error message.
        (table_with(a=Ownership("e1", epoch=4)), "fell"),
        (table_with(a=Ownership("e2", epoch=5)), "changed hands"),
        (table_with(a=Ownership("e3", epoch=6)), "gone"),
        (table_with(x=Ownership("e1", epoch=6)), "never declared"),
        (table_with(a=Ownership("e1", epoch=6), b=Ownership("e2", epoch=6)), "given twice"),
        (RoutingTable(cursor="c:1", parked=frozenset({"b"})), "without a park request"),
    ],
)
def test_model_detects_violations(routing_table: RoutingTable, expected: str):
    with pytest.raises(AssertionError, match=expected):
        model_that_saw_a_on_e1_at_epoch_5().check_and_record(routing_table)


def test_model_applies_routing_deltas():
    before = RoutingTable(
        cursor="c:1",
        owners={
            "a": Ownership("e1", epoch=5),
            "b": Ownership("e1", epoch=6),
            "d": Ownership("e1", epoch=7),
        },
        moving={"a": "e2"},
    )
    # The handoff of "a" has ended, "b" was parked and "d" retired.
    body = {
        "kind": "delta",
        "cursor": "c:2",
        "owners": {"a": ["e2", 8]},  # the executor and the epoch
        "moving": {},
        "parked": ["b"],
        "removed": ["d"],
    }
    assert before.updated_by(body) == RoutingTable(
        cursor="c:2", owners={"a": Ownership("e2", epoch=8)}, moving={}, parked=frozenset({"b"})
    )
