"""A view of a namespace yields the shards as they were when the view was created.

`image()` copies all shards at once. `view()` reads them lazily, so that a snapshot can be written
while commands are applied; it registers as an observer to keep the old records of changed shards.
"""

from itertools import islice

from hypothesis import example, given
from hypothesis import strategies as st

from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with

KEYS = [str(number) for number in range(6)]
actions = st.lists(
    st.tuples(
        st.sampled_from([cmd.park, cmd.unpark, cmd.retire, cmd.declare_shards]),
        st.sampled_from([*KEYS, "x"]),
    ),
    max_size=12,
)


@given(st.sampled_from([0, 2]), actions, actions, st.integers(0, 6))
@example(0, [(cmd.declare_shards, "x")], [], 0)
def test_view_ignores_later_changes(executors, before_reading, while_reading, read_first):
    state = state_with(
        executors=executors, shards=6, kind=NamespaceKind.OPEN
    )  # an unowned shard retires at once
    before = namespace_of(state).image()
    view = namespace_of(state).view()
    for action, key in before_reading:
        state.apply(action(key))
    reading = iter(view.shards)
    read = [*islice(reading, read_first)]
    for action, key in while_reading:
        state.apply(action(key))
    assert (*read, *reading) == before.shards
    assert [*view.shards] == []  # a view can be read only once


def test_views_are_independent():
    state = state_with(executors=2, shards=2)
    first = namespace_of(state).view()
    apply_ok(state, cmd.park("0"))
    second = namespace_of(state).view()
    apply_ok(state, cmd.park("1"))
    # A shard's `fate` is None until it is parked. Only the second view sees the first park.
    assert [shard.fate for shard in first.shards] == [None, None]
    assert [shard.fate is None for shard in second.shards] == [False, True]


def test_unreferenced_view_is_unregistered():
    state = state_with(executors=2, shards=2)
    view = namespace_of(state).view()
    assert len(namespace_of(state)._observers) == 1
    del view
    assert len(namespace_of(state)._observers) == 0
