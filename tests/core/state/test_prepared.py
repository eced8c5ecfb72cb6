"""Prepared shards never change the result of creating a namespace."""

import pytest

from coordinator.core.commands import PrepareShards
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.prepared import SLICE_SHARDS
from tests.core.builders import applied, bootstrapped, create, empty, namespace_of


@pytest.mark.parametrize(
    ("counts", "left"), [([100], 0), ([100, 300], 0), ([400], 400), ([400, 200], 0), ([-1], 0)]
)
def test_creation_does_not_depend_on_preparation(counts, left):
    state, expected = bootstrapped(), empty(300, is_recovering=True)
    for count in counts:
        assert state.check(PrepareShards(count=count)) == applied(state, PrepareShards(count=count))
    assert state.image() == bootstrapped().image()
    applied(state, create(NamespaceKind.FIXED, 300))
    assert state.image() == expected.image()
    assert [*namespace_of(state).placeable] == [*namespace_of(expected).placeable]
    assert len(state.prepared.shards) == left


def test_a_late_node_catches_up_in_slices():
    state = bootstrapped()
    applied(state, PrepareShards(count=10**9))
    assert len(state.prepared.shards) == 2 * SLICE_SHARDS
