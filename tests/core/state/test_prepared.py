"""Preparing shards in advance never changes the result of creating a namespace.

Before a large fixed namespace is created, `PrepareShards(count)` commands let each node build its
shard records in slices. Each command grows or shrinks `state.prepared`, a cache outside the
replicated state, to `count` shards. `image()` is a comparable copy of the replicated state.
"""

import pytest

from coordinator.core.commands import PrepareShards
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.prepared import SLICE_SHARDS
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_without_namespaces


@pytest.mark.parametrize(
    ("prepared_counts", "left_in_cache"),
    [
        pytest.param([100], 0, id="too few"),
        pytest.param([100, 300], 0, id="all, in two steps"),
        pytest.param([400], 400, id="too many, so the cache is not used"),
        pytest.param([400, 200], 0, id="too many, then too few"),
        pytest.param([-1], 0, id="invalid count"),
    ],
)
def test_creating_300_shards_does_not_depend_on_preparation(prepared_counts, left_in_cache):
    state, unprepared = state_without_namespaces(), state_without_namespaces()
    for count in prepared_counts:
        dry_run_outcome = state.check(PrepareShards(count=count))
        assert apply_ok(state, PrepareShards(count=count)) == dry_run_outcome
    assert state.image() == unprepared.image()

    create = cmd.create_namespace(NamespaceKind.FIXED, shard_count=300)
    apply_ok(state, create)
    apply_ok(unprepared, create)
    assert state.image() == unprepared.image()
    # The index of unassigned shards has the same order too.
    assert list(namespace_of(state).placeable) == list(namespace_of(unprepared).placeable)
    assert len(state.prepared.shards) == left_in_cache


def test_one_command_prepares_at_most_two_slices_however_far_behind_the_node_is():
    state = state_without_namespaces()
    apply_ok(state, PrepareShards(count=10**9))
    assert len(state.prepared.shards) == 2 * SLICE_SHARDS
