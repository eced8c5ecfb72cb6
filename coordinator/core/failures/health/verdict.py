"""Compares executors with their peers, to tell a broken executor from an outage.

Failures that are neither point to the shards themselves; see `retries`.
"""

from bisect import bisect_right
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import accumulate
from math import inf
from typing import NamedTuple


class Signal(Enum):
    """What fails. Each is judged separately: tasks may keep running while no start works."""

    START = auto()
    TASK = auto()
    INTERRUPTION = auto()
    """Also covers tasks that fail after long runs. They may have worked, so it is no outage."""
    STORE = auto()


class Evidence(NamedTuple):
    """How many things fail and work on one executor, and in which periods that was seen."""

    failing: int = 0
    working: int = 0
    failing_since: float = inf
    failed_at: float = -inf
    works_since: float = inf
    worked_at: float = -inf
    grace_s: float = 0.0
    """How much later than this executor a peer might notice the same fault."""
    has_worked: bool = True
    unproven: int = 0
    """The number of running tasks that started too recently to count as working."""

    @property
    def fails(self) -> bool:
        """Whether over two thirds fail. The gap to `works` keeps chance from splitting a fleet."""
        return self.failing > 2 * self.working

    @property
    def works(self) -> bool:
        """Whether at least half work."""
        return self.working >= max(1, self.failing)


class Verdict(NamedTuple):
    """What one signal says about a namespace."""

    suspects: set[str]
    """The executors that fail, while a peer does not."""
    blamed: set[str]
    """The suspects that kept failing while a peer was seen to work."""
    is_outage: bool
    """Whether failures prevail even without the suspects. No shard can be blamed then."""


@dataclass(slots=True)
class Verdicts:
    """The latest verdicts on one namespace."""

    last_outage_at: float
    """Earlier failures of a task are no evidence against its shard."""
    outages: set[Signal] = field(default_factory=set)
    suspects: set[str] = field(default_factory=set)
    """The executors that get no shards while most of their starts or tasks fail."""
    without_store: set[str] = field(default_factory=set)
    """The workers whose store fails now, while another's works."""
    unhealthy: set[str] = field(default_factory=set)
    """The workers that are emptied, because their health check fails now while another's passes."""
    next_at: float = -inf
    review: Iterator[int] | None = None
    """The renewal of the verdicts, while it takes several steps."""
    is_behind: bool = False
    """Whether failures are still to be recorded or reviewed."""
    review_began_at: float = -inf
    rest_until: float = -inf
    """After such a renewal, even a new failure does not begin the next one before this time."""


def judge(
    evidence: Mapping[str, Evidence],
    pools: Mapping[str, str],
    excluded: Container[str] = (),
    failing_anywhere: int = 0,
) -> Verdict:
    """Judge one signal.

    `pools` has the pool of each executor that could take shards; only those are compared. One that
    is already `excluded` is blamed for any failure. `failing_anywhere` counts further failing
    shards, which are no evidence against a particular executor.
    """
    failing = set()
    peers: dict[str, list[Evidence]] = {}
    for name in evidence.keys() & pools.keys():
        if evidence[name].fails or (evidence[name].failing and name in excluded):
            failing.add(name)
        else:
            peers.setdefault(pools[name], []).append(evidence[name])
    suspects = {name for name in failing if pools[name] in peers}
    suspect_pools = sorted({pools[name] for name in suspects})
    working = {pool: _WorkingPeers(peers[pool]) for pool in suspect_pools}
    blamed = set()
    for name in suspects:
        strongest = working[pools[name]].strongest_against(evidence[name])
        if any(name in excluded or _fails_alone(evidence[name], peer) for peer in strongest):
            blamed.add(name)
    others = [seen for name, seen in evidence.items() if name not in suspects]
    working_count = sum(seen.working for seen in others)
    failing_count = sum(seen.failing for seen in others) + failing_anywhere
    only_failures = bool(suspects) and working_count == 0
    return Verdict(suspects, blamed, is_outage=only_failures or failing_count > working_count)


class _WorkingPeers:
    """Selects the peers to compare a suspect with, since half of a large fleet may be suspects."""

    def __init__(self, peers: list[Evidence]) -> None:
        self._peers = sorted((p for p in peers if p.works), key=lambda peer: peer.works_since)
        self._since = [peer.works_since for peer in self._peers]
        self._durations = [peer.worked_at - peer.works_since for peer in self._peers]
        self._latest = [*accumulate(self._peers, partial(max, key=lambda peer: peer.worked_at))]
        """Of the peers up to each position, the one that was last seen to work."""

    def strongest_against(self, suspect: Evidence) -> list[Evidence]:
        """If `_fails_alone` holds for any peer, it does for one of these. Empty without peers.

        Of the peers that worked before the suspect failed, that is the one that worked last. Of
        those that began while it failed, it is the one that has worked for longest.
        """
        start = bisect_right(self._since, suspect.failing_since)
        later = range(start, bisect_right(self._since, suspect.failed_at))
        found = [self._latest[start - 1]] if start else self._peers[:1]
        if later:
            found.append(self._peers[max(later, key=self._durations.__getitem__)])
        return found


def _fails_alone(suspect: Evidence, peer: Evidence) -> bool:
    """Whether the two differed for longer than the start or the end of an outage explains."""
    if not suspect.has_worked and peer.works_since <= suspect.failing_since < peer.worked_at:
        return True  # a new executor with wrong settings
    if suspect.failed_at < max(suspect.failing_since + suspect.grace_s, peer.works_since):
        return False
    return peer.worked_at - max(suspect.failing_since, peer.works_since) >= suspect.grace_s
