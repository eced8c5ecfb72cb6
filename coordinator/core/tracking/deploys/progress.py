"""Decides whether a deploy is in progress, from the number of executors of each version.

Balancing waits for a deploy until `mixed_version_hold_s` after its last *progress*: a version
appears, or the number of executors of older versions reaches a new low. Counting joins or exits
would be simpler, but a crash loop has no end of them.

The newest version is the one that joined last, so it also changes when an old executor is replaced
by its own version. Each version therefore keeps its own low. If every such change started a new
count, restarts on both sides of a stuck rollout would look like progress for ever.
"""

from collections import Counter
from dataclasses import dataclass, field
from math import inf


@dataclass(slots=True)
class _Progress:
    """How far one version has replaced the others."""

    fewest_older: int
    most_own: int = 0
    grew_at: float = -inf
    """When `most_own` last rose."""


@dataclass(slots=True)
class DeployTracker:
    """The progress of one namespace's deploy. To a new leader, every version has just appeared."""

    progress_at: float = -inf
    seen_at: dict[str, float] = field(default_factory=dict)
    """When each known version last had an executor."""
    _by_version: dict[str, _Progress] = field(default_factory=dict)
    """First the version that began the deploy, then those to which it may be rolling back."""

    def observe(self, counts: Counter[str], newest: str, hold_s: float, now: float) -> None:
        """Follow the number of executors of each declared version."""
        if counts.keys() - self.seen_at.keys():
            self.progress_at, self._by_version = now, {}
        # A release that crashes may have no executor between its restarts. It stays known.
        newest_seen_at = self.seen_at.get(newest, -inf)
        self.seen_at = {newest: newest_seen_at} if now - newest_seen_at < hold_s else {}
        self.seen_at |= dict.fromkeys(counts, now)
        if newest in counts:
            self._record_progress(counts, newest, hold_s, now)

    def is_deploying(self, counts: Counter[str], hold_s: float, now: float) -> bool:
        """Whether versions differ, and the last progress is recent."""
        progress_at = now if counts.keys() - self.seen_at.keys() else self.progress_at
        return len(counts) > 1 and now - progress_at < hold_s

    def _record_progress(
        self, counts: Counter[str], newest: str, hold_s: float, now: float
    ) -> None:
        older = counts.total() - counts[newest]
        progress = self._by_version.setdefault(newest, _Progress(older))
        if counts[newest] > progress.most_own:
            progress.most_own, progress.grew_at = counts[newest], now
        # A deploy that has stopped resumes only if its version grows. Otherwise, a new low is a
        # crash or a scale-in beside a lasting canary, or in a pool with a version of its own.
        is_active = now - max(self.progress_at, progress.grew_at) < hold_s
        if is_active and older < progress.fewest_older:
            progress.fewest_older, self.progress_at = older, now
            if newest == next(iter(self._by_version)):
                self._by_version = {newest: progress}  # a rollback would begin from here
