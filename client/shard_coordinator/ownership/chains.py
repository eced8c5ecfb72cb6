"""Lets keys call each other while their shards stop.

A stop closes its shard to new requests, and waits for the running work. That work may wait for a
call to the same shard, or to another closed one whose work waits for this one. Both would wait
until the time limit, and then be cancelled halfway. But to admit every call from running work would
keep a busy shard from ever stopping.

So work that makes a call has a *rank*: the Unix time at which the first work of its chain of calls
first called, and then its negative depth in that chain. A call ranks below the work that makes it.
A closed shard admits a call that ranks below some of its own work. Work thus waits only for work of
a lower rank, which excludes a cycle, even if clocks differ. And nothing enters at the shard's
highest rank, so that rank keeps falling, and the work ends.
"""

import time

from shard_coordinator.ownership.activity import Activity, Use
from shard_coordinator.ownership.work import Work

type Rank = tuple[float, int]


def rank_of_call(around: tuple[Work, ...]) -> Rank | None:
    """Rank the work around a call, and return the call's rank. None if no stop waits for it."""
    rank: Rank | None = None
    for work in around:
        if (use := work.use) is not None and work.activity.is_open(use) and use.is_work:
            if use.rank is None:
                use.rank = rank or (time.time(), 0)
            began_at, level = use.rank
            rank = began_at, level - 1
    return rank


def outranks(activity: Activity, call: Rank | None) -> bool:
    """Whether the shard has work that ranks above the call, so that it admits the call."""
    if call is None:
        return False
    ranks = (use.rank for use in activity.work() if isinstance(use, Use))
    return any(rank is not None and call < rank for rank in ranks)
