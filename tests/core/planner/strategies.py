"""A Hypothesis strategy for arbitrary inputs of the planner.

The planner's property tests draw from it. A `Fleet` is a set of executors with the shards of each.
In the lists of choices below, a value is repeated to make it likelier.
"""

from dataclasses import replace

from hypothesis import strategies as st

from coordinator.core.planner import PlanExecutor, PlanShard, ShardHold
from tests.core.planner.fleets import Fleet

_NAMES = st.lists(st.sampled_from("abcdefg"), min_size=1, max_size=6, unique=True)
_UNNAMED_EXECUTORS = st.builds(
    PlanExecutor,
    name=st.just(""),
    capacity=st.sampled_from([1.0, 1.0, 1.0, 0.5, 2.0, 3.7]),
    is_open=st.sampled_from([True] * 5 + [False]),  # may receive shards
    is_source=st.sampled_from([True] * 7 + [False]),  # may give up shards
    in_flight=st.sampled_from([0, 0, 0, 1, 3]),  # handoffs in progress
)
_UNNAMED_SHARDS = st.builds(
    PlanShard,
    key=st.just(""),
    # Small whole numbers give many ties.
    load=st.one_of(st.just(0.0), st.integers(1, 9).map(float), st.floats(1e-3, 1e3)),
    hold=st.sampled_from([None] * 6 + list(ShardHold)),  # why it may not move
    # The executors on which it failed to start, and to which it may not move.
    banned=st.sampled_from([frozenset(), frozenset(), frozenset({"a"}), frozenset({"b", "c"})]),
)
_SHARD_LISTS = st.lists(_UNNAMED_SHARDS, max_size=9)


@st.composite
def arbitrary_fleets(draw: st.DrawFn) -> Fleet:
    """Up to six executors, named from a to g. The shards of a are a0, a1 and so on."""
    executors, shards = [], {}
    for name in draw(_NAMES):
        executors.append(replace(draw(_UNNAMED_EXECUTORS), name=name))
        shards[name] = [
            replace(shard, key=f"{name}{index}") for index, shard in enumerate(draw(_SHARD_LISTS))
        ]
    return Fleet(tuple(executors), shards)
