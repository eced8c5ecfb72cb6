"""A view of a namespace yields the shards as they were when the view was created.

`image()` copies all shards at once. `view()` reads them lazily, so that a snapshot can be written
while commands are applied; it registers as an observer to keep the old records of changed shards.
"""

from itertools import islice

from hypothesis import example, given
from hypothesis import strategies as st

from coordinator.core.model.shard import Fate
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with

SHARDS = 6
COMMAND_LISTS = st.lists(
    st.builds(
        lambda build_command, key: build_command(key),
        st.sampled_from([cmd.park, cmd.unpark, cmd.retire, cmd.declare_shards]),
        st.sampled_from([*map(str, range(SHARDS)), "new"]),
    ),
    max_size=12,
)


@given(
    # Without executors, shards have no owner, so retiring one deletes it at once.
    executors=st.sampled_from([0, 2]),
    before_reading=COMMAND_LISTS,
    while_reading=COMMAND_LISTS,
    first_count=st.integers(0, SHARDS),
)
@example(executors=0, before_reading=[cmd.declare_shards("new")], while_reading=[], first_count=0)
def test_view_ignores_later_changes(executors, before_reading, while_reading, first_count):
    state = state_with(executors=executors, shards=SHARDS, kind=NamespaceKind.OPEN)
    expected = namespace_of(state).image().shards
    view = namespace_of(state).view()
    for command in before_reading:
        state.apply(command)
    unread = iter(view.shards)
    first_shards = list(islice(unread, first_count))
    for command in while_reading:
        state.apply(command)
    assert (*first_shards, *unread) == expected
    assert list(view.shards) == []  # a view can be read only once


def test_views_are_independent():
    state = state_with(executors=2, shards=2)
    first = namespace_of(state).view()
    apply_ok(state, cmd.park("0"))
    second = namespace_of(state).view()
    apply_ok(state, cmd.park("1"))
    # A shard's `fate` is None until it is parked. Only the second view sees the first park.
    assert [shard.fate for shard in first.shards] == [None, None]
    assert [shard.fate for shard in second.shards] == [Fate.PARKED, None]


def test_unreferenced_view_is_unregistered():
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    view = namespace.view()
    assert len(namespace._observers) == 1
    del view
    assert len(namespace._observers) == 0
