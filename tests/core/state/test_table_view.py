"""Point-in-time views of a changing shard table."""

from itertools import islice

from hypothesis import example, given
from hypothesis import strategies as st

from coordinator.core.model.types import NamespaceKind
from tests.core.builders import applied, declare, fleet, namespace_of, park, retire, unpark

KEYS = [str(number) for number in range(6)]
actions = st.lists(
    st.tuples(st.sampled_from([park, unpark, retire, declare]), st.sampled_from([*KEYS, "x"])),
    max_size=12,
)


@given(st.sampled_from([0, 2]), actions, actions, st.integers(0, 6))
@example(0, [(declare, "x")], [], 0)
def test_view_ignores_later_changes(owners, earlier, later, at):
    state = fleet(owners, 6, kind=NamespaceKind.OPEN)  # without owners a retired shard is gone
    before = namespace_of(state).image()
    view = namespace_of(state).view()
    for action, key in earlier:
        state.apply(action(key))
    reading = iter(view.shards)
    read = [*islice(reading, at)]
    for action, key in later:
        state.apply(action(key))
    assert (*read, *reading) == before.shards
    assert [*view.shards] == []


def test_views_are_independent():
    state = fleet(2, 2)
    first = namespace_of(state).view()
    applied(state, park("0"))
    second = namespace_of(state).view()
    applied(state, park("1"))
    assert [shard.fate for shard in first.shards] == [None, None]
    assert [shard.fate is None for shard in second.shards] == [False, True]


def test_unreferenced_view_is_unregistered():
    state = fleet(2, 2)
    view = namespace_of(state).view()
    assert len(namespace_of(state)._observers) == 1
    del view
    assert len(namespace_of(state)._observers) == 0
