"""Decides whether an executor is ready, that is, whether a rollout may continue. It does no I/O.

A new executor is on probation: it is not ready while most of its shards fail. Only the leader knows
which shards were broken before they arrived, so it counts the others, as *regressions*. After the
probation the rule is that of a web worker, which stays ready unless it is worse off than its peers.

An empty executor is ready, because a standby must not stall a rollout. But a release that dies of
its first shard restarts empty too. After such a crash, the executor therefore asks the leader for a
shard, and is not ready without one. It waits only so long, because there may be none to give.
"""

import math
from dataclasses import dataclass
from typing import Final

PROBATION_S: Final = 600.0  # of running shards, without most of them failing
FIRST_RESULT_S: Final = 300.0  # the longest wait for a probe, a first start, or a first run
PROBE_S: Final = 60.0  # of being ready with shards, after which an earlier crash is forgotten


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What an executor knows about itself and, from `term` on, what the leader has last told it."""

    obstacle: str = ""  # why it cannot run any shard
    list_problem: str = ""  # why it cannot follow its keys
    assigned: int = 0
    started: int = 0
    failing: int = 0  # of the started shards; this and the next omit jobs that arrived failing
    failed_jobs: frozenset[str] = frozenset()
    succeeded_jobs: frozenset[str] = frozenset()
    next_runs_s: tuple[tuple[str, float], ...] = ()  # by job, not counting retries
    term: int = 0
    regressions: int = 0
    backoff: str = ""
    is_outage: bool = False
    follows_crash: bool = False  # the previous process crashed during its probation


class Readiness:
    """Remembers what the facts of one moment do not show."""

    def __init__(self) -> None:
        self.wants_probe = False
        self._is_proven = self._is_probe_over = False
        self._empty_since = self._probed_since = math.inf
        self._has_shards_since = self._works_since = math.inf
        self._failed_jobs: set[str] = set()
        self._succeeded_jobs: set[str] = set()
        self._term = self._regressions = 0
        self._earlier_regressions = 0  # a new leader does not know what the previous one counted

    def check(self, facts: Facts, now: float) -> str:
        """Return why the executor is not ready, or an empty text if it is."""
        reason = self._check_shards(facts, now)
        is_probed = not reason and facts.assigned > 0
        is_empty = not reason and not facts.assigned
        self._probed_since = min(self._probed_since, now) if is_probed else math.inf
        self._empty_since = min(self._empty_since, now) if is_empty else math.inf
        self._is_probe_over |= now >= self._probed_since + PROBE_S
        self._is_probe_over |= now >= self._empty_since + FIRST_RESULT_S
        self.wants_probe = facts.follows_crash and not self._is_probe_over
        if self.wants_probe and is_empty:
            return "the previous process crashed; waiting for a shard to show that this one works"
        return reason

    def _check_shards(self, facts: Facts, now: float) -> str:
        self._has_shards_since = min(self._has_shards_since, now) if facts.assigned else math.inf
        working = self._count_working(facts)
        regressions = self._count_regressions(facts, working)
        is_failing = regressions > working
        works = working > 0 and not (is_failing or facts.obstacle or facts.list_problem)
        self._works_since = min(self._works_since, now) if works else math.inf
        self._is_proven |= now >= self._works_since + PROBATION_S

        if facts.obstacle:
            return facts.obstacle
        if facts.backoff == "crashes":
            return (
                "the executor has crashed repeatedly; if its log has no error, it may have been"
                " killed for its memory, so pass `memory_limit`"
            )
        if is_failing and (facts.backoff or not self._is_proven):
            return "most of the shards that came to this executor have failed; see its log"
        if self._is_proven:
            return ""
        return facts.list_problem or self._awaited_result(facts, now)

    def _count_working(self, facts: Facts) -> int:
        self._failed_jobs |= facts.failed_jobs
        self._succeeded_jobs |= facts.succeeded_jobs
        if self._failed_jobs - self._succeeded_jobs:
            return 0  # the other shards only have not run that job yet
        return facts.started - facts.failing

    def _count_regressions(self, facts: Facts, working: int) -> int:
        if facts.term != self._term:
            self._term, self._earlier_regressions = facts.term, self._regressions
        if working >= self._earlier_regressions:
            self._earlier_regressions = 0
        count = max(facts.regressions, self._earlier_regressions)
        # Only the leader that has seen an outage can take its count back afterwards.
        self._regressions = self._earlier_regressions if facts.is_outage else count
        return count

    def _awaited_result(self, facts: Facts, now: float) -> str:
        left_s = self._has_shards_since + FIRST_RESULT_S - now
        if not facts.assigned or left_s <= 0.0:
            return ""
        if not facts.started:
            return "waiting for the first shard to start"
        for job, due_in_s in facts.next_runs_s:
            if job not in self._succeeded_jobs and due_in_s < left_s:
                return f"waiting for the first run of job {job}"
        return ""
