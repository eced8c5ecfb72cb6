"""Checks the rules that every balancing plan must obey, whether routine or urgent.

The planner's tests call it on the plans that they get. A *routine* plan makes only moves that are
each worth their cost. An *urgent* one quickly fills an empty executor or relieves an overload. A
`Fleet` is the planner's input: the executors, and the shards of each. An executor's `in_flight`
counts the handoffs that it is already part of.
"""

from collections import Counter
from collections.abc import Sequence

from coordinator.core.planner import Move
from tests.core.planner.fleets import Fleet


def assert_moves_are_allowed(
    fleet: Fleet, moves: Sequence[Move], budget: int, handoff_limit: int | None
) -> None:
    """`budget` limits the moves, and `handoff_limit` the concurrent handoffs of one executor."""
    assert len(moves) <= budget
    assert len({move.key for move in moves}) == len(moves), "a shard moves twice"

    executors = {executor.name: executor for executor in fleet.executors}
    new_handoff_counts: Counter[str] = Counter()
    for move in moves:
        shards_of_source = {shard.key: shard for shard in fleet.shards[move.source]}
        assert move.key in shards_of_source
        shard = shards_of_source[move.key]
        assert move.load == shard.load
        assert shard.hold is None
        assert move.target not in shard.banned
        assert executors[move.source].is_source, "the source may not give up shards"
        assert executors[move.target].is_open
        new_handoff_counts.update([move.source, move.target])

    if handoff_limit is not None:
        for name, count in new_handoff_counts.items():
            assert executors[name].in_flight + count <= handoff_limit
