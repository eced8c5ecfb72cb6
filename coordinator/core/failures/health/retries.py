"""Follows each shard that failed to start or was given up, until it works again.

It is tried on the other executors at once. If it works on one, the earlier ones were at fault. If
it fails on all of them while other shards work, the shard itself is blamed.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import Final

from coordinator.core.model.events import Event
from coordinator.core.model.shard import Shard

TRIED_MAX: Final = 8
"""A shard that has failed on this many executors counts as having failed on all."""

RETRY_FIRST_S: Final = 5.0
RETRY_MAX_S: Final = 25.0
"""The delays after that. The longest lets work resume within 30 s of a repair."""

PROOF_S: Final = 10.0
"""A run works once it has outlasted the last failed attempt by this long."""

MEMORY_S: Final = 120.0
"""How long a failure is remembered. Older ones do not predict the next start."""

SLICE_SHARDS: Final = 1_000
"""Failed shards that one step records or reviews, in up to 15 ms."""


class Standing(Enum):
    """What is known about a shard that has failed."""

    UNDECIDED = auto()
    """It, its executor or everything may be broken."""
    SUSPECT = auto()
    """It last failed where other shards work."""
    PARKED = auto()
    """It has not worked since it was parked, so one more failure parks it again."""
    WORKS = auto()
    """It works again. Only its bans remain."""


@dataclass(slots=True)
class FailedStarts:
    """Orders a shard's failed starts among the successful starts of other shards."""

    first_epoch: int
    success_epoch: float = inf
    """The epoch of another shard's successful start after `first_epoch`."""


@dataclass(slots=True)
class StartOutage:
    """Failed starts on one executor, by epoch, up to its next successful start."""

    first_epoch: int
    last_epoch: int
    last_at: float
    success_epoch: float = inf

    def observe(self, started_epoch: int) -> None:
        """Take in the highest epoch that has started on the executor."""
        if started_epoch > self.last_epoch:
            self.success_epoch = min(self.success_epoch, started_epoch)


@dataclass(slots=True)
class FailedShard:
    """Where one shard has failed, and when it is retried. Epochs order the attempts."""

    since: float
    last_at: float
    standing: Standing = Standing.UNDECIDED
    executors: dict[str, int] = field(default_factory=dict)
    """Where it has failed since it was last tried everywhere, and under which epochs."""
    last_epoch: int = 0
    starts: FailedStarts | None = None
    """Set if its last failure was in a start, and not in its task."""
    futile_runs: int = 0
    """How many assignments in a row have ended because its task failed without any work."""
    failed_everywhere: bool = False
    """Whether no other executor is left to try. Only then does a retry wait."""
    delay_s: float = 0.0
    retry_at: float = -inf
    proof_s: float = PROOF_S
    works_since: float = inf
    """Since when it has run without a failure."""
    first_executor: str = ""

    @property
    def is_task_given_up(self) -> bool:
        """Whether its last failure was in its task, and not in a start."""
        return self.starts is None

    def is_only_tried(self, *, is_first_executor_at_fault: bool) -> bool:
        """Whether the shard is likely to fail on its owner too, and to leave again."""
        if self.standing in (Standing.WORKS, Standing.PARKED):
            return self.standing is Standing.PARKED
        if self.standing is Standing.UNDECIDED and is_first_executor_at_fault:
            return False
        if self.starts is not None:
            was_outage = self.failed_everywhere and self.standing is Standing.UNDECIDED
            return self.works_since == inf and not was_outage
        # A task that may work between its failures stays on the last executor that it is tried on.
        return self.futile_runs > 0 or not self.failed_everywhere


class FailedShards(dict[str, FailedShard]):
    """The recent failures of one namespace, by shard key."""

    started_epoch = 0
    """The newest epoch that is known to have started."""
    probe_at: float | None = None
    """While no start succeeds, when a healthy shard is next moved as a probe."""
    lost_probe: Event | None = None
    """The handoff of a probe whose stop has failed, until some shard starts."""

    def __init__(self) -> None:
        super().__init__()
        self.first_failed_on: dict[str, set[str]] = {}
        """By executor, the shards that began to fail there. A move does not remove them."""
        self.start_outages: dict[str, StartOutage] = {}
        """By executor, the latest one."""

    def in_slices(self) -> Iterator[list[tuple[str, FailedShard]]]:
        """Yield the present shards in slices. The caller may pause between them."""
        keys = [*self]
        for start in range(0, len(keys), SLICE_SHARDS):
            yield [(key, self[key]) for key in keys[start : start + SLICE_SHARDS] if key in self]

    def excuse_first_executor(self, key: str) -> None:
        """Stop counting a shard against the executor on which it began to fail."""
        if key in self:
            self.first_failed_on.get(self[key].first_executor, set()).discard(key)

    def record_failure(self, shard: Shard, open_names: Iterable[str], now: float) -> FailedShard:
        """Count the failure that left `shard` unassigned, and schedule its retry.

        `open_names` are the executors on which it could be retried.
        """
        known = self.get(shard.key)
        if known is None or known.standing is Standing.WORKS:
            known = self[shard.key] = FailedShard(now, now, first_executor=shard.previous or "")
        known.last_epoch, known.last_at, known.works_since = shard.epoch, now, inf
        known.executors[shard.previous or ""] = shard.epoch
        is_exhausted = all(name in known.executors for name in open_names)
        if known.failed_everywhere or is_exhausted or len(known.executors) >= TRIED_MAX:
            known.failed_everywhere = True
            known.delay_s = min(2.0 * known.delay_s or RETRY_FIRST_S, RETRY_MAX_S)
            known.retry_at = now + known.delay_s
        if is_exhausted:
            known.executors.clear()
        return known

    def record_started(self, epoch: int) -> None:
        """Record that some shard has started under this epoch."""
        if epoch <= self.started_epoch:
            return
        for known in self.values():
            if known.starts and self.started_epoch < known.starts.first_epoch < epoch:
                # The outage may be over.
                known.retry_at = min(known.retry_at, known.last_at + RETRY_FIRST_S)
        self.started_epoch, self.probe_at, self.lost_probe = epoch, None, None

    def unexplained(self) -> int:
        """Count the shards since whose first failed start no shard has started."""
        epochs = (known.starts.first_epoch for known in self.values() if known.starts)
        return sum(epoch > self.started_epoch for epoch in epochs)

    def standing(self, key: str) -> Standing:
        """What is known about any shard."""
        return self[key].standing if key in self else Standing.WORKS

    def is_blamed(self, shard: Shard) -> bool:
        """Whether the shard fails everywhere while others work. Parks and retries keep this."""
        return shard.is_auto_parked or any(self.blamed_among([shard.key]))

    def blamed_among(self, keys: Iterable[str]) -> Iterator[str]:
        """Like `is_blamed` for many shards, as far as this leader has seen them fail."""
        parked, suspect = Standing.PARKED, Standing.SUSPECT  # each such lookup is slow
        return (
            key
            for key in keys
            if (known := self.get(key)) is not None
            and (
                known.standing is parked or (known.standing is suspect and known.failed_everywhere)
            )
        )

    def ready(self, keys: Iterator[str], now: float) -> Iterator[str]:
        """Yield those of the keys whose retry delay, if any, is over."""
        if not self:
            return keys
        return (key for key in keys if (known := self.get(key)) is None or known.retry_at <= now)

    def bans(self, key: str, open_names: Iterable[str]) -> frozenset[str]:
        """The executors that a shard must avoid, unless that leaves it nowhere to go."""
        known = self.get(key)
        if known is None or all(name in known.executors for name in open_names):
            return frozenset()
        return frozenset(known.executors)

    def next_retry(self, after: float) -> float | None:
        """When the next retry delay ends."""
        return min((r.retry_at for r in self.values() if r.retry_at > after), default=None)
