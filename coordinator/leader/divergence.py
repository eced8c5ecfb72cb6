"""Checks that all nodes have the same state, which a bug or a damaged disk could change.

The check runs in rounds:

1. The leader commits a marker, a log entry that changes nothing.
2. When a node applies the marker, it computes a hash of its state. Its *report* holds that hash.
3. Each node fetches from its peers all the reports that they have, including those of other nodes.
   A report thus reaches every node even if one link is broken.

A node whose hash differs from that of a majority is *outvoted*. It gives up leadership and stops
serving its own state. If it may have given wrong owners to clients, the leader starts a recovery,
in which executors report the shards that they really run.

Only nodes of one version compare hashes, because versions may encode a state differently. Without a
majority, all nodes keep serving: none is known to be wrong. An outvoted node may have the only
complete log, so it votes and can be elected, but then only transfers leadership.

Each mismatch starts a snapshot, so that a node that was emptied for repair does not replay the
faulty entry. That waits until the round is decided, and an outvoted node keeps its log instead.
Otherwise a voter that is a few entries behind would get a state that may be the wrong one, and
would then vote for it. The `withhold-snapshot` patch covers a log that is compacted for its length.
"""

import asyncio
import contextlib
import logging
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from coordinator import __version__
from coordinator.consensus import ConsensusError, Multiplexer
from coordinator.core.commands import Applied, RecoverCluster
from coordinator.core.model.types import EPOCH_SHIFT_BITS
from coordinator.core.state_machine import ClusterImage
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.digests import Report, compute_digest
from coordinator.store.store import ReplicatedStore, StateMachine, digest_marker

log = logging.getLogger("coordinator.replica")

SERVICE: Final = f"digests/{__version__}"
"""The name under which peers fetch reports. It includes the version, because two versions may
compute different hashes for the same state."""
INTERVAL_S = 600.0
"""The time between rounds while all nodes agree."""
RETRY_S = 15.0
"""The time between rounds while a node differs or has missed the last round."""
RETRY_FACTOR: Final = 5
"""Rounds are also at least this many times as far apart as the last hashing took."""
POLL_S = 2.0
"""How often a node fetches the reports of its peers, until a round is complete."""
FETCH_TIMEOUT_S: Final = 2.0
SLICE_S: Final = 0.002
PAUSE_S: Final = 0.02
"""Pause between slices, which limits hashing to about a tenth of the event loop's time."""


@dataclass(frozen=True, slots=True)
class _Reports:
    """The reports that a node has for its latest round."""

    round: str
    by_node: dict[str, Report]
    is_outvoted: bool


class _Sender(asyncio.Protocol):
    """Writes one line to a stream and closes it."""

    def __init__(self, line: bytes) -> None:
        self._line = line

    def connection_made(self, transport: Any) -> None:
        transport.write(self._line + b"\n")
        transport.close()


class DivergenceCheck:
    """Runs the check on one node, and stores the result in `ReplicatedStore.comparison`."""

    def __init__(
        self, machine: StateMachine, store: ReplicatedStore, leader: LeaderLoop, clock: Clock
    ) -> None:
        self._store, self._consensus = store, store.consensus
        self._leader, self._clock = leader, clock
        self._comparison = store.comparison
        self._comparison.node = store.consensus.config.name
        self._comparison.is_outvoted = store.consensus.was_outvoted
        self._polling: asyncio.Task[None] | None = None
        self._hashing: asyncio.Task[None] | None = None
        self._began_at = clock.monotonic()
        self._hashing_s = 0.0
        self._logged_round = self._compacted_round = ""
        self._complete: dict[str, tuple[Multiplexer, _Reports]] = {}
        """By peer, its link and a response with every member's report for the current round. That
        response cannot change until the next round, or until the peer restarts and reconnects."""
        machine.on_marker = self._begin_round
        store.consensus.services[SERVICE] = self._serve

    def start(self) -> None:
        """Begin to fetch reports and, on the leader, to start rounds."""
        self._polling = asyncio.create_task(self._poll())

    async def stop(self) -> None:
        """Cancel the check's tasks and wait for them."""
        tasks = [task for task in (self._polling, self._hashing) if task is not None]
        self._polling = None
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            answers = await self._fetch_all()
            outvoted = (peer for peer, answer in answers.items() if answer.is_outvoted)
            self._consensus.outvoted_peers = frozenset(outvoted)
            if self._leader.is_leading:
                with contextlib.suppress(ConsensusError):  # the next poll tries again
                    await self._lead(answers)

    def _begin_round(self, round_id: str) -> None:
        self._complete.clear()
        now = self._clock.monotonic()
        # A node that is catching up may apply thousands of old markers in a row, so it skips
        # most of them. If it skips the current one, the leader starts another round.
        if self._polling is None or now - self._began_at < POLL_S / 2:
            return
        if self._hashing is not None:
            self._hashing.cancel()
        image, self._began_at = self._store.state.view(), now
        self._comparison.begin(round_id, image.cluster_id)
        work = self._hash(image, was_outvoted=self._comparison.is_outvoted)
        self._hashing = asyncio.get_running_loop().create_task(work, context=Context())

    async def _hash(self, image: ClusterImage, *, was_outvoted: bool) -> None:
        slices = compute_digest(image)
        try:
            while True:
                slice_ends = self._clock.monotonic() + SLICE_S
                next(slices)
                while self._clock.monotonic() < slice_ends:
                    next(slices)
                await asyncio.sleep(PAUSE_S)
        except StopIteration as done:
            self._hashing_s = self._clock.monotonic() - self._began_at
            self._add({self._comparison.node: Report(done.value, was_outvoted)})

    def _serve(self) -> asyncio.Protocol:
        comparison = self._comparison
        reports = _Reports(comparison.round, comparison.reports, comparison.is_outvoted)
        return _Sender(msgspec.json.encode(reports))

    async def _fetch_all(self) -> dict[str, _Reports]:
        answers: dict[str, _Reports] = {}
        for peer, streams in sorted(self._consensus.peer_streams.items()):
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
                answers[peer] = answer = await self._reports_of(peer, streams)
                if answer.round == self._comparison.round:
                    node = self._comparison.node
                    self._add({name: new for name, new in answer.by_node.items() if name != node})
        return answers

    async def _reports_of(self, peer: str, streams: Multiplexer) -> _Reports:
        if peer in self._complete:
            fetched_on, answer = self._complete[peer]
            if fetched_on is streams:
                return answer
        answer = await _fetch(streams)
        has_all = answer.by_node.keys() >= self._consensus.membership.addresses.keys()
        if has_all and answer.round == self._comparison.round:
            self._complete[peer] = streams, answer
        return answer

    def _add(self, reports: dict[str, Report]) -> None:
        comparison, was_outvoted = self._comparison, self._comparison.is_outvoted
        comparison.add(reports, self._consensus.membership.voters)
        if comparison.is_outvoted != was_outvoted:
            self._consensus.record_outvoted(is_outvoted=comparison.is_outvoted)
            if comparison.is_outvoted:
                log.error("state_outvoted advice=%s", "restart this node with an empty data folder")
                self._leader.resign()
            else:
                log.warning("state_matches_again round=%s", comparison.round)
        differing = [peer for peer in comparison.differing if peer in comparison.reports]
        if differing and comparison.node in comparison.reports:
            self._report_difference(differing)

    def _report_difference(self, peers: list[str]) -> None:
        round_id = self._comparison.round
        if self._logged_round != round_id:
            self._logged_round = round_id
            log.error("state_diverged round=%s peers=%s", round_id, ",".join(peers))
        if self._comparison.is_decided and self._compacted_round != round_id:
            self._compacted_round = round_id
            if not self._comparison.is_outvoted:
                self._consensus.take_snapshot()

    async def _lead(self, answers: dict[str, _Reports]) -> None:
        cluster_id, at_ms = self._store.state.cluster_id, self._clock.wall_ms()
        if self._comparison.needs_recovery(cluster_id):
            command = RecoverCluster(
                cluster_id=f"{at_ms:016x}",
                epoch_base=at_ms // 1000 << EPOCH_SHIFT_BITS,
                at_ms=at_ms,
                outdated_id=cluster_id or "",
            )
            if isinstance(await self._store.execute(command), Applied):
                log.error("divergence_recovery_started former_id=%s", cluster_id)
        if answers and self._is_round_due(answers):
            await self._store.execute(digest_marker(f"{self._comparison.node}-{at_ms}"))

    def _is_round_due(self, answers: dict[str, _Reports]) -> bool:
        comparison, age_s = self._comparison, self._clock.monotonic() - self._began_at
        if age_s >= INTERVAL_S:
            return True
        joined = {peer for peer, answer in answers.items() if answer.round == comparison.round}
        is_hashing = not comparison.reports.keys() >= {comparison.node, *joined}
        if age_s < max(RETRY_S, RETRY_FACTOR * self._hashing_s):
            return False
        return not comparison.round or (
            not is_hashing
            and (
                joined != answers.keys()
                or bool(comparison.differing)
                or comparison.has_misled_clients(self._store.state.cluster_id)
            )
        )


async def _fetch(streams: Multiplexer) -> _Reports:
    reader = asyncio.StreamReader()
    stream = streams.open(SERVICE, asyncio.StreamReaderProtocol(reader))
    try:
        async with asyncio.timeout(FETCH_TIMEOUT_S):
            return msgspec.json.decode(await reader.readline(), type=_Reports)
    finally:
        stream.abort()
