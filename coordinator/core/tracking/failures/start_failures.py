"""Tracks failed starts: where and when to retry, and whether the shard is at fault.

A shard that fails to start is tried on the other executors at once. If it fails there too, either
the shard is broken or a shared dependency is down, and its retries back off. The two cases differ
in whether other shards start meanwhile. Epochs only grow, so they order the attempts.

A shard that was given up after its task kept failing is retried in the same way. Other shards are
already known to run.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.poison import TRIED_MAX
from coordinator.core.tracking.failures.backoff import ExecutorBackoff
from coordinator.core.tracking.failures.tasks import GivenUp

RETRY_FIRST_S: Final = 5.0
"""The first retry delay: long enough for a dependency to restart."""

RETRY_MAX_S: Final = 30.0
"""The longest retry delay, which bounds a shard's downtime after its dependency recovers."""

MEMORY_S: Final = 120.0
"""How long a failure is remembered. Older ones do not predict the next start."""

_FENCED_OUT: Final = re.compile(r" is at epoch ([0-9]{1,16}): the write with epoch ")


def fenced_epoch(error: str) -> int:
    """The store's epoch in the text of a `FencedOut`; otherwise 0.

    Kits up to 0.4.0 send only the text, and no `fence_epoch`.
    """
    match = _FENCED_OUT.search(error)
    return int(match[1]) if match else 0


class FenceAhead(NamedTuple):
    """A shard whose fenced store has an epoch that this cluster had not issued."""

    key: str
    epoch: int
    reported_at: float


@dataclass(slots=True)
class _Failures:
    """Where one shard failed to start, and when it is retried."""

    last_at: float
    executors: dict[str, None] = field(default_factory=dict)
    """Where the shard failed since it was last tried everywhere."""
    first_epoch: int = 0
    """The epoch of the first failed start since the shard last ran; 0 while it runs."""
    last_epoch: int = 0
    success_epoch: float = inf
    """The epoch of another shard's successful start after `first_epoch`."""
    is_task_at_fault: bool = False
    """Whether it was last given up by an executor that is not itself at fault."""
    delay_s: float = 0.0
    retry_at: float = -inf


class StartFailureTracker:
    """The recent failed starts of one namespace."""

    def __init__(self, backoff: ExecutorBackoff) -> None:
        self._backoff = backoff
        self._shards: dict[str, _Failures] = {}
        self._success_epoch = 0
        self._fenced: FenceAhead | None = None

    def __len__(self) -> int:
        return len(self._shards)

    def __contains__(self, key: str) -> bool:
        return key in self._shards

    def is_recorded(self, shard: Shard) -> bool:
        """Whether the failed start under the shard's current epoch has been counted."""
        return shard.key in self._shards and self._shards[shard.key].last_epoch == shard.epoch

    def record_failure(
        self, shard: Shard, open_names: Collection[str], now: float, order: GivenUp | None = None
    ) -> None:
        """Count the failure that left `shard` unassigned, unless `is_recorded`.

        `order` is the last order to give the shard up, if any.
        """
        known = self._shards.setdefault(shard.key, _Failures(now))
        if self.is_recorded(shard) or shard.previous is None:
            return
        known.last_epoch, known.last_at = shard.epoch, now
        known.executors[shard.previous] = None
        if order is not None and order.epoch == shard.epoch:
            self._record_given_up(shard.key, shard.previous, order, now)
        else:
            self._record_failed_start(shard.key, shard.previous, now)
        choices = [shard.pin] if shard.pin in open_names else open_names
        is_exhausted = all(name in known.executors for name in choices)
        if known.delay_s or is_exhausted or len(known.executors) >= TRIED_MAX:
            known.delay_s = min(2.0 * known.delay_s or RETRY_FIRST_S, RETRY_MAX_S)
            known.retry_at = now + known.delay_s
            for executor in known.executors:
                self._backoff.excuse(executor, shard.key)
        if is_exhausted:
            known.executors.clear()

    def _record_failed_start(self, key: str, executor: str, now: float) -> None:
        known = self._shards[key]
        known.is_task_at_fault = False
        known.first_epoch = known.first_epoch or known.last_epoch
        if self._success_epoch > known.first_epoch:
            known.success_epoch = min(known.success_epoch, self._success_epoch)
        if not known.delay_s:
            self._backoff.record_failed_start(executor, key, known.last_epoch, now)

    def _record_given_up(self, key: str, executor: str, order: GivenUp, now: float) -> None:
        known = self._shards[key]
        if order.blames_executor and not known.delay_s:
            self._backoff.record_failed_task(executor, key, now)
        is_backed_off = self._backoff.probe_at(executor) is not None
        known.is_task_at_fault = not (order.blames_executor and is_backed_off)

    def record_aborted_warmup(self, key: str, executor: str, epoch: int, now: float) -> None:
        """Record a failed or timed-out warm-up. `epoch` is the newest that the executor owns."""
        known = self._shards.setdefault(key, _Failures(now))
        known.last_at = now
        known.executors[executor] = None
        self._backoff.record_failed_start(executor, key, epoch, now)

    def record_running(self, executor: str, epochs: Mapping[str, int]) -> None:
        """Record that the executor has completed the starts of these shards."""
        newest = max(epochs.values(), default=0)
        if newest > self._success_epoch:
            for known in self._shards.values():
                if self._success_epoch < known.first_epoch < newest:  # the outage may be over
                    known.retry_at = min(known.retry_at, known.last_at + RETRY_FIRST_S)
            self._success_epoch = newest
        self._backoff.record_success(executor, newest)
        for key in filter(self._shards.__contains__, epochs):
            # Keep the retry delay: an executor that does not report `starting` may still fail the
            # start.
            self._shards[key].first_epoch, self._shards[key].success_epoch = 0, inf

    def remember(self, key: str, now: float) -> None:
        """Keep a shard's earlier failures, because its task fails on its new owner too."""
        if key in self._shards:
            self._shards[key].last_at = now

    def record_fenced(self, key: str, epoch: int, now: float) -> None:
        """Record a fence that is ahead of the epoch counter. The highest recent one is kept."""
        known = self._fenced
        if known is None or epoch >= known.epoch or now - known.reported_at > MEMORY_S:
            self._fenced = FenceAhead(key, epoch, now)

    def fence_ahead(self, namespace: NamespaceState, now: float) -> FenceAhead | None:
        """The fence that was reported recently, until its shard has a higher epoch."""
        known = self._fenced
        if known is None or now - known.reported_at > MEMORY_S:
            return None
        shard = namespace.shards.get(known.key)
        return known if shard is not None and shard.epoch < known.epoch else None

    def unexplained(self) -> int:
        """Count the failing shards for which no shard has started since their first failure."""
        return sum(known.first_epoch > self._success_epoch for known in self._shards.values())

    def is_at_fault(self, key: str) -> bool:
        """Whether its task is at fault, or it failed both before and after another one started."""
        known = self._shards.get(key)
        if known is None:
            return False
        return known.is_task_at_fault or known.success_epoch < known.last_epoch

    def ready(self, vacant: Iterable[Shard], now: float) -> list[Shard]:
        """The given shards whose retry delay, if any, is over."""
        known = self._shards
        return [
            shard for shard in vacant if shard.key not in known or known[shard.key].retry_at <= now
        ]

    def bans(self, key: str, open_names: Collection[str]) -> frozenset[str]:
        """The executors that a shard must avoid, unless that leaves it nowhere to go."""
        known = self._shards.get(key)
        if known is None or all(name in known.executors for name in open_names):
            return frozenset()
        return frozenset(known.executors)

    def all_bans(self, open_names: Collection[str]) -> dict[str, frozenset[str]]:
        """The non-empty `bans` of all shards."""
        bans = {key: self.bans(key, open_names) for key in self._shards}
        return {key: banned for key, banned in bans.items() if banned}

    def next_retry(self, after: float) -> float | None:
        """When the next retry delay ends."""
        return min((r.retry_at for r in self._shards.values() if r.retry_at > after), default=None)

    def forget_old(self, namespace: NamespaceState, now: float) -> None:
        """Drop old failures, and those of parked and retired shards."""
        for key, known in list(self._shards.items()):
            shard = namespace.shards.get(key)
            if shard is None or shard.fate is not None or now - known.last_at > MEMORY_S:
                del self._shards[key]
