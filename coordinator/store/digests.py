"""Hashes the state, and decides from the hashes of all nodes whose replica has diverged."""

import hashlib
from collections import Counter
from collections.abc import Collection, Generator, Mapping
from dataclasses import dataclass, field, replace

from coordinator.core.commands import Outcome, Refused
from coordinator.core.state.namespace import NamespaceImage
from coordinator.core.state_machine import ClusterImage
from coordinator.store.codec import encode_snapshot


@dataclass(frozen=True, slots=True)
class Digest:
    """The hashes of a state."""

    records: str
    """Covers everything on which ownership and routing depend."""
    history: str
    """Covers events, past owners and the outcomes of idempotent requests."""


def compute_digest(image: ClusterImage) -> Generator[None, None, Digest]:
    """Hash an image, yielding after each slice."""
    records = replace(
        image,
        once=(),
        namespaces=tuple(replace(space, events=(), tenures=()) for space in image.namespaces),
    )
    history = replace(
        image,
        once=tuple((key, request, _unworded(outcome)) for key, request, outcome in image.once),
        namespaces=tuple(map(_history_of, image.namespaces)),
    )
    return Digest((yield from _hash(records)), (yield from _hash(history)))


def _unworded(outcome: Outcome) -> Outcome:
    """Drop the text of a refusal, which 0.1.0 words differently."""
    return Refused(outcome.reason, "", outcome.cause) if isinstance(outcome, Refused) else outcome


def _history_of(space: NamespaceImage) -> NamespaceImage:
    empty = NamespaceImage(space.info, space.revision, (), (), (), (), ())
    return replace(empty, events=space.events, tenures=space.tenures)


def _hash(image: ClusterImage) -> Generator[None, None, str]:
    hasher = hashlib.blake2b(digest_size=16)
    for part in encode_snapshot(image):
        hasher.update(part)
        yield
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class Report:
    """A node's result for one round."""

    digest: Digest
    was_outvoted: bool
    """Whether the node had already stopped serving when the round began."""


@dataclass(slots=True)
class Comparison:
    """What one node knows about the others' states. A round compares them at one log entry."""

    node: str = ""
    is_outvoted: bool = False
    """Whether a majority has another state. Only agreeing with a majority resets this."""
    is_decided: bool = False
    """Whether this round has a majority, or the reports of all voters."""
    round: str = ""
    reports: dict[str, Report] = field(default_factory=dict)
    matches: dict[str, bool] = field(default_factory=dict)
    """By peer, whether its state was the same in this round or else in the previous one."""
    _cluster_id: str = ""
    _conflict_id: str | None = None
    """The last cluster id under which nodes served different records."""
    _is_settled: bool = False

    def begin(self, round_id: str, cluster_id: str) -> None:
        """Start a round. `cluster_id` is that of the hashed state."""
        self.matches = {peer: same for peer, same in self.matches.items() if peer in self.reports}
        self.round, self._cluster_id, self.reports = round_id, cluster_id, {}
        self.is_decided = self._is_settled = False

    def add(self, reports: Mapping[str, Report], voters: Collection[str]) -> None:
        """Take in reports of the current round."""
        self.reports.update(reports)
        own = self.reports.get(self.node)
        if own is None:
            return
        for name, report in self.reports.items():
            if name != self.node:
                self.matches[name] = report.digest == own.digest
        serving = {report.digest for report in self.reports.values() if not report.was_outvoted}
        if len({digest.records for digest in serving}) > 1:
            self._conflict_id = self._cluster_id
        votes = Counter(self.reports[name].digest for name in voters if name in self.reports)
        self.is_decided = votes.total() == len(voters)
        for digest, count in votes.items():
            if 2 * count > len(voters):
                self.is_outvoted = digest != own.digest
                self.is_decided = True
                self._is_settled = serving <= {digest}

    @property
    def differing(self) -> list[str]:
        """The peers whose state differs from this node's."""
        return sorted(peer for peer, same in self.matches.items() if not same)

    def has_misled_clients(self, cluster_id: str | None) -> bool:
        """Whether clients may hold owners from a replica that differs from this one."""
        return self._conflict_id is not None and self._conflict_id == cluster_id

    def needs_recovery(self, cluster_id: str | None) -> bool:
        """Whether to make clients start over, now that only the majority's state is served."""
        return self._is_settled and self.has_misled_clients(cluster_id)
