"""Preparing shards in advance never changes the result of creating a namespace.

Before a large fixed namespace is created, `PrepareShards(count)` commands let each node build its
shard records in slices. They go into `state.prepared`, a cache outside the replicated state.
"""

import pytest

from coordinator.core.commands import PrepareShards
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.prepared import SLICE_SHARDS
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    namespace_of,
    state_without_executors,
    state_without_namespaces,
)


@pytest.mark.parametrize(
    ("counts", "left"), [([100], 0), ([100, 300], 0), ([400], 400), ([400, 200], 0), ([-1], 0)]
)
def test_creation_does_not_depend_on_preparation(counts, left):
    """`counts` are prepared in turn before 300 shards are created; `left` stay in the cache.

    The creation uses up the cache unless that is larger than the namespace.
    """
    state, expected = (
        state_without_namespaces(),
        state_without_executors(shards=300, is_recovering=True),
    )
    for count in counts:
        assert state.check(PrepareShards(count=count)) == apply_ok(
            state, PrepareShards(count=count)
        )
    assert state.image() == state_without_namespaces().image()
    apply_ok(state, cmd.create_namespace(NamespaceKind.FIXED, shard_count=300))
    assert state.image() == expected.image()
    assert [*namespace_of(state).placeable] == [*namespace_of(expected).placeable]
    assert len(state.prepared.shards) == left


def test_one_command_prepares_at_most_two_slices_however_far_behind_the_node_is():
    state = state_without_namespaces()
    apply_ok(state, PrepareShards(count=10**9))
    assert len(state.prepared.shards) == 2 * SLICE_SHARDS
