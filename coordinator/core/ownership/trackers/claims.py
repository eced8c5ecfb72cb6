"""Tracks claims during a claim window, and selects those that must be committed.

A claim is an executor's report that it already runs a shard. The claim window is the period in
which a cluster that lost state rebuilds ownership from those reports.

This state is safe to lose: a new leader waits for executors to repeat their claims.

The highest epoch wins. The special cases are:

- A claimant that had a longer lease extends the window, which is committed before the response.
- A drained or leaving claimant keeps its shards, which move by handoff later.
- A claimant that has stopped a shard (`last_held`) gets it back as the window closes, if eligible.
- A winning claim proves that a recorded wait for a predecessor ended in lost entries.
- A claimant whose restart was lost replaces the stored incarnation, unless that one has reported or
  has later epochs. Of two survivors with one name, the second needs a higher epoch.
- A shard whose claimed run ended in a retirement is not created again.
"""

from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import Final

from coordinator.core.commands import AdoptClaims, Reason, Refused
from coordinator.core.model.policy import SHARDS_MAX
from coordinator.core.model.types import Claim, ClaimWindow
from coordinator.core.state.claims import ClaimResult, effective_epoch, epoch_ceiling, resolve_claim
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction

CLAIM_BYTES_MAX: Final = 32 * 1024
"""Size limit of a command: about 500 ten-character keys, which take 10 ms to apply."""

_RECORD_BYTES: Final = 16
"""The size of a claim without its key."""

REJECTIONS_MAX: Final = 10_000
"""How many rejected claims are reported as events."""

_REJECTED: Final = (ClaimResult.LOST, ClaimResult.REFUSED)


class ClaimTracker:
    """One namespace's pending and rejected claims."""

    def __init__(self, window: ClaimWindow | None, now: float) -> None:
        self.last_held: dict[str, tuple[int, str]] = {}
        """The highest epoch, and its claimant, of each shard stopped after a lost lease."""
        self.totals: dict[ClaimResult, int] = dict.fromkeys(ClaimResult, 0)
        """The number of committed claims by result."""
        self._since: float | None = now
        self._phase = None if window is None else window.phase
        self.highest = 0
        """The highest claimed epoch."""
        self.longest_lease_s = 0.0
        """The longest reported lease. That of a waiting successor cannot be committed."""
        self.has_raised_floor = False
        self.to_reissue: list[str] | None = None
        """The executors whose old epochs remain to be replaced; None until the window ends."""
        self._ended: dict[str, int] | None = None
        self._reported: dict[tuple[str, str, int], None] = {}

    def open_since(self, now: float) -> float:
        """When this leader first saw the window open."""
        return now if self._since is None else self._since

    def open(self, window: ClaimWindow, now: float) -> None:
        """Start the timer, unless it is running for this window."""
        if self._since is None or window.phase != self._phase:
            self._since, self._phase = now, window.phase
            self.has_raised_floor = False
            self.to_reissue = self._ended = None

    def backdate(self, since: float) -> None:
        """Count the window from before this term."""
        self._since = since

    def close(self) -> None:
        """Drop the state of a closed window."""
        if self._since is not None:
            self._since = None
            self.longest_lease_s = 0.0
            self.last_held = {}
            self._ended = None
            self._reported = {}

    def add_pause(self, gap_s: float) -> None:
        """Extend the window by the length of a leader stall."""
        if self._since is not None:
            self._since += gap_s

    def record_report(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Keep the heartbeat's highest epoch, lease and valid `last_held` claims."""
        body = heartbeat.body
        ceiling = epoch_ceiling(heartbeat.at_ms)
        epochs = (
            self.highest,
            *heartbeat.running_epochs().values(),
            *body.last_held.values(),
        )
        self.highest = max((epoch for epoch in epochs if epoch <= ceiling), default=0)
        if _accepts_claims(namespace) and not body.joining:
            self.longest_lease_s = max(self.longest_lease_s, heartbeat.lease_s)
        claims = self._without_retired(namespace, body.last_held)
        for claim, resolution in _resolve_all(namespace, heartbeat.executor, claims, is_held=False):
            if claim.epoch > ceiling or not _changes(resolution):
                continue
            known = self.last_held.get(claim.key)
            has_room = len(self.last_held) < SHARDS_MAX
            if has_room if known is None else claim.epoch > known[0]:
                self.last_held[claim.key] = (claim.epoch, heartbeat.executor)

    def uncommitted(self, namespace: NamespaceState, heartbeat: Heartbeat) -> Iterator[Claim]:
        """The claims to running shards that must be committed before the response.

        A rejected claim is included once, so that it produces an event.
        """
        record = namespace.executors.get(heartbeat.executor)
        if not _accepts_claims(namespace) or record is None or record.predecessor is not None:
            return iter(())  # a successor cannot claim its predecessor's shards
        return (
            claim
            for claim, resolution in self._held(namespace, heartbeat)
            if (
                self._is_unreported(heartbeat.executor, claim)
                if resolution in _REJECTED
                else _changes(resolution)
            )
        )

    def required_action(
        self, namespace: NamespaceState, heartbeat: Heartbeat
    ) -> RequiredAction | None:
        """What the claims of a registered incarnation need before its lease is renewed."""
        if not _accepts_claims(namespace):
            return None
        if namespace.executors[heartbeat.executor].predecessor is not None:
            # It received a shard only after its predecessor could no longer act.
            has_won = any(_changes(result) for _, result in self._held(namespace, heartbeat))
            return RequiredAction.INHERIT if has_won else None
        is_due = _has_longer_lease(namespace, heartbeat) or any(
            self.uncommitted(namespace, heartbeat)
        )
        return RequiredAction.CLAIM if is_due else None

    def _held(
        self, namespace: NamespaceState, heartbeat: Heartbeat
    ) -> Iterator[tuple[Claim, ClaimResult]]:
        claims = self._without_retired(namespace, heartbeat.running_epochs())
        return _resolve_all(namespace, heartbeat.executor, claims, is_held=True)

    def _without_retired(
        self, namespace: NamespaceState, claims: Mapping[str, int]
    ) -> dict[str, int]:
        """Drop the claims that would create a shard again for a run that ended in retirement."""
        if self._ended is None:
            self._ended = namespace.tenures.ended_epochs()
            # These may be deleted during the window.
            self._ended |= {key: namespace.shards[key].epoch for key in namespace.in_flight}
        return {
            key: epoch
            for key, epoch in claims.items()
            if epoch > self._ended.get(key, -1) or key in namespace.shards
        }

    def _is_unreported(self, executor: str, claim: Claim) -> bool:
        is_reported = (executor, claim.key, claim.epoch) in self._reported
        return not is_reported and len(self._reported) < REJECTIONS_MAX

    def record_applied(self, namespace: NamespaceState, command: AdoptClaims, adopted: int) -> None:
        """Count an applied command, and keep its rejected claims from being proposed again."""
        self.totals[ClaimResult.ADOPTED] += adopted
        claims = {claim.key: claim.epoch for claim in command.claims}
        unsettled = _resolve_all(namespace, command.executor, claims, is_held=command.is_held)
        rejected = [(claim, result) for claim, result in unsettled if result in _REJECTED]
        for claim, resolution in rejected:
            self.totals[resolution] += 1
            if len(self._reported) < REJECTIONS_MAX:
                self._reported[command.executor, claim.key, claim.epoch] = None
        if not command.is_held:
            for key in claims:
                self.last_held.pop(key, None)

    def waiting(self, namespace: NamespaceState) -> dict[str, list[Claim]]:
        """By executor, the `last_held` claims to commit at the end of the window."""
        wanted: dict[str, dict[str, int]] = {}
        for key, (epoch, executor) in sorted(self.last_held.items()):
            record = namespace.executors.get(executor)
            if record is not None and namespace.is_eligible(record):
                wanted.setdefault(executor, {})[key] = epoch
        result = {
            executor: [
                claim
                for claim, resolution in _resolve_all(namespace, executor, claims, is_held=False)
                if _changes(resolution)
            ]
            for executor, claims in wanted.items()
        }
        return {executor: claims for executor, claims in result.items() if claims}


def rejected_claims(namespace: NamespaceState, heartbeat: Heartbeat) -> list[str]:
    """The keys that a renewal in a claim window must list under `not_renewed`.

    Executors get no assignments during the window, so this is their only notice. Their right to
    run these shards ends with their previous lease.
    """
    return [] if namespace.info.window is None else stray_keys(namespace, heartbeat)


def stray_keys(namespace: NamespaceState, heartbeat: Heartbeat) -> list[str]:
    """The keys that a registered incarnation reports but does not own."""
    is_waiting = namespace.executors[heartbeat.executor].predecessor is not None
    owned = () if is_waiting else namespace.owned(heartbeat.executor)
    return sorted(key for key in heartbeat.body.shards or () if key not in owned)


def _has_longer_lease(namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
    """Whether the executor's previous lease was longer than the window assumes.

    An unreachable executor may hold an equally long lease, so the window must be extended.
    """
    window = namespace.info.window
    return window is not None and not heartbeat.body.joining and heartbeat.lease_s > window.lease_s


def is_claim(namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
    """Whether an unknown incarnation may join as a survivor of a previous cluster.

    It must list its shards. Otherwise it could be running anything.
    """
    return namespace.info.window is not None and heartbeat.body.shards is not None


def highest_claim(heartbeat: Heartbeat) -> int | None:
    """The highest epoch in the heartbeat; None for a newly started process."""
    if heartbeat.body.joining:
        return None
    return max((0, *heartbeat.running_epochs().values(), *heartbeat.body.last_held.values()))


def replaces_stale_record(namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
    """Whether a survivor should join as a restart of a registered incarnation that is silent.

    The restart may be in the lost entries. A survivor whose epochs show that it is the earlier or
    the later of the two joins with its claim instead, and the rule decides.
    """
    record = namespace.executors[heartbeat.executor]
    window, owned = namespace.info.window, namespace.owned(record.id)
    newest = max((effective_epoch(window, namespace.shards[key]) for key in owned), default=0)
    is_earlier = max(heartbeat.running_epochs().values(), default=inf) <= newest
    is_later = record.predecessor is None and 0 < newest < (highest_claim(heartbeat) or 0)
    return _accepts_claims(namespace) and not is_earlier and not is_later


def epoch_error(namespace: NamespaceState, heartbeat: Heartbeat) -> Refused | None:
    """Refuse a heartbeat that runs a shard under an impossible epoch.

    Accepting it would renew a shard that the executor does not own. An impossible epoch in
    `last_held` is only ignored.
    """
    if namespace.info.window is None or not heartbeat.body.shards:
        return None
    ceiling = epoch_ceiling(heartbeat.at_ms)
    for key, shard in heartbeat.body.shards.items():
        if shard.epoch > ceiling:
            return Refused(
                Reason.INVALID,
                f"epoch {shard.epoch} of shard {key!r}: higher than any epoch issued so far",
            )
    return None


def _accepts_claims(namespace: NamespaceState) -> bool:
    return namespace.info.window is not None and not namespace.info.window.is_sealed


def _changes(resolution: ClaimResult) -> bool:
    return resolution in (ClaimResult.ADOPTED, ClaimResult.LIFTED)


def _resolve_all(
    namespace: NamespaceState, executor: str, claims: Mapping[str, int], *, is_held: bool
) -> Iterator[tuple[Claim, ClaimResult]]:
    """Yield the claims that are not settled. They create shards only up to `max_shards`."""
    info, settled = namespace.info, ClaimResult.SETTLED
    room = min(info.policy.max_shards, SHARDS_MAX) - len(namespace.shards)
    for key, epoch in claims.items():
        shard = namespace.shards.get(key)
        result = resolve_claim(info, shard, executor, key, epoch, is_held=is_held)
        if shard is None and result is ClaimResult.ADOPTED:
            result = ClaimResult.ADOPTED if room > 0 else ClaimResult.REFUSED
            room -= 1
        if result is not settled:
            yield Claim(key, epoch), result


def chunk_claims(claims: Iterable[Claim]) -> Iterator[tuple[Claim, ...]]:
    """Split claims into groups that each fit one command."""
    chunk: list[Claim] = []
    size = 0
    for claim in claims:
        cost = len(claim.key) * 4 + _RECORD_BYTES
        if size + cost > CLAIM_BYTES_MAX:
            yield tuple(chunk)
            chunk, size = [], 0
        chunk.append(claim)
        size += cost
    if chunk:
        yield tuple(chunk)
