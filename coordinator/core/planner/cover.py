"""Chooses the workers without which all others can reach each other."""

from collections import Counter
from collections.abc import Collection, Mapping
from heapq import heapify, heappop, heappush

Pair = tuple[str, str]
"""A worker, and another one from which it gets no response."""


def cover(
    pairs: Collection[Pair],
    hosts: Mapping[str, str],
    *,
    closed: Collection[str] = (),
    earlier: Collection[str] = (),
) -> set[str]:
    """Return few workers that include one end of every pair.

    The `earlier` choice stays while it suffices, even if a smaller one has become possible.
    Otherwise the worker in the most pairs goes first. Ties go to a `closed` worker, which takes no
    shards anyway, then to an earlier choice, then to the worker that most others cannot reach.
    """
    others: dict[str, set[str]] = {}
    for reporter, target in pairs:
        others.setdefault(reporter, set()).add(target)
        others.setdefault(target, set()).add(reporter)
    reports = Counter(target for _, target in pairs)
    order = sorted(
        others,
        key=lambda name: (
            name not in closed,
            name not in earlier,
            -reports[name],
            hosts[name],
            name,
        ),
    )
    if all(reporter in earlier or target in earlier for reporter, target in pairs):
        chosen = others.keys() & earlier
    else:
        chosen = _greedy(others, order)
    for name in reversed(order):
        if others[name] <= chosen:
            chosen.discard(name)
    return chosen


def _greedy(others: Mapping[str, set[str]], order: list[str]) -> set[str]:
    """Counts only fall, so an entry of the queue is corrected when it comes first."""
    chosen: set[str] = set()
    queue = [(-len(others[name]), rank, name) for rank, name in enumerate(order)]
    heapify(queue)
    while queue:
        queued, rank, name = heappop(queue)
        count = len(others[name] - chosen)
        if count == -queued:
            chosen.add(name)
        elif count:
            heappush(queue, (-count, rank, name))
    return chosen
