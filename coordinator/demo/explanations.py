"""Checks that `shardctl shard inspect` explains every move that the executors recorded.

For a shard's latest move, "why here" may name the previous owner. Otherwise events with reasons
must lead from one executor to the other. There are several if an owner in between was killed or
drained before it started the shard. These are pure functions.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise

from coordinator.demo.ownership import Tenure, by_key
from shard_coordinator.views import EventView, ShardView


@dataclass(frozen=True, slots=True)
class Move:
    """A shard's move between two executors."""

    key: str
    source: str
    target: str
    began_at: float
    epoch_first: int
    epoch_last: int


def moves_of(tenures: Iterable[Tenure], since: float, until: float) -> list[Move]:
    """Return the moves whose new owner started within this period."""
    return [
        Move(
            key,
            earlier.executor,
            later.executor,
            later.began_at,
            later.epoch_first,
            later.epoch_last,
        )
        for key, of_key in by_key(tenures).items()
        for earlier, later in pairwise(of_key)
        if earlier.executor != later.executor and since <= later.began_at < until
    ]


def explanation(move: Move, view: ShardView | None) -> str:
    """Return a move's explanation; empty if there is none."""
    if view is None:
        return ""
    is_last = view.executor == move.target and move.epoch_first <= view.epoch <= move.epoch_last
    if is_last and move.source in (word.rstrip(",:;.") for word in view.why_here.split()):
        return view.why_here
    reached: dict[str | None, list[str]] = {move.source: []}
    for event in reversed(view.history):  # oldest first
        if event.shard == move.key and event.executor in reached and _reason(event):
            reached.setdefault(event.target, [*reached[event.executor], _reason(event)])
    return "; then ".join(reached.get(move.target, ()))


def _reason(event: EventView) -> str:
    return event.reason or event.detail


def unexplained(moves: Iterable[Move], views: Mapping[str, ShardView]) -> list[Move]:
    """Return the moves that have no explanation."""
    return [move for move in moves if not explanation(move, views.get(move.key))]
