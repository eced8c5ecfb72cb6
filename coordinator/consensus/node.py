"""Run a Raft member on the asyncio event loop and connect it to its peers."""

import asyncio
import math
import random
import time
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Final

from coordinator.consensus.base import adapter
from coordinator.consensus.base.adapter import logger
from coordinator.consensus.base.interface import (
    ConsensusConfig,
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    PeerStatus,
    SlicedMachine,
    StateMachine,
    Status,
    check_config,
)
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.patches.base import RaftPatch
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.election import PreVote, StepDown
from coordinator.consensus.patches.install_snapshot import SafeSnapshots
from coordinator.consensus.patches.membership import MembershipChanges
from coordinator.consensus.patches.network import LinkKeepalive, PeerAuthentication
from coordinator.consensus.patches.quarantine import Quarantine
from coordinator.consensus.patches.replication import AckTerm, MismatchReply, PrefixMatch
from coordinator.consensus.patches.safeguards import (
    CatchApplyErrors,
    NoForwarding,
    NonEmptyLog,
    ResourceLimits,
)
from coordinator.consensus.patches.withhold_snapshot import WithholdSnapshot
from coordinator.consensus.raft.confirmations import (
    TIMEOUT_S,
    Confirmation,
    ConfirmationCallback,
    Confirmations,
    resolve,
)
from coordinator.consensus.raft.followers import Followers
from coordinator.consensus.raft.member import RaftMember
from coordinator.consensus.raft.read_index import PendingRead, ReadIndex
from coordinator.consensus.raft.step_timer import StepTimer
from coordinator.consensus.raft.successor import SuccessorSearch
from coordinator.consensus.raft.transfer import LeadershipTransfer
from coordinator.consensus.transport.pool import LinkPool, NodeCallbacks
from coordinator.consensus.transport.streams import Multiplexer
from coordinator.runtime.expiry import Expiry
from shard_coordinator._support.tasks import shielded

# Patches see a message in this order. The first ones check whether this node may act at all, the
# next ones whether the sender's message counts, and the last ones its content.
PATCHES: Final[tuple[type[RaftPatch], ...]] = (
    DurableLog,
    MembershipChanges,
    Quarantine,
    AckTerm,
    StepDown,
    PreVote,
    SafeSnapshots,
    WithholdSnapshot,
    MismatchReply,
    PrefixMatch,
    NoForwarding,
    ResourceLimits,
    CatchApplyErrors,
    NonEmptyLog,
    LinkKeepalive,
    PeerAuthentication,
)


class ConsensusNode:
    """One member of a consensus cluster. Call `start` before proposing.

    `on_applied(index)` is called once per step in which the applied index advanced.

    `on_leadership(is_leader, term)` is called when this node leads and has applied an entry of its
    own term, and as soon as it stops leading.

    `on_fatal(reason)` is called when the process must exit.
    """

    patches: ClassVar[tuple[type[RaftPatch], ...]] = PATCHES
    """The patches to apply. Tests override this to omit some."""

    def __init__(
        self,
        config: ConsensusConfig,
        machine: StateMachine | SlicedMachine,
        *,
        rng: random.Random,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        if problems := check_config(config):
            raise ConsensusError("; ".join(problems))
        self.config = config
        self.on_applied: Callable[[int], None] | None = None
        self.on_leadership: Callable[[bool, int], None] | None = None
        self.on_fatal: Callable[[str], None] | None = None
        self.services: dict[str, Callable[[], asyncio.Protocol]] = {}
        """The services to which peers can open streams."""
        self._rng = rng
        self._raft = RaftMember(
            config, machine, [patch() for patch in self.patches], rng=rng, clock=monotonic
        )
        self._monotonic = monotonic
        self._cluster_id = self._raft.engine.log.notes.get("cluster_id")
        self._started_empty = self._cluster_id is None
        self._raft.is_outvoted = self.was_outvoted
        self.is_restarting: Callable[[], bool] = lambda: False
        """The value of `Hello.is_restarting`."""
        self._linked: tuple[Membership, Membership] | None = None
        self._format_in_force = 0
        self._moved: dict[str, tuple[int, str]] = {}
        self._links: LinkPool | None = None
        self._timer = StepTimer(self._raft, self._schedule_step)
        self._next_tick_s = -math.inf
        """The first step from this time on also checks the timeouts of callers and links."""
        self._is_scheduled = self._are_probes_scheduled = False
        self._is_stopped = False
        self._results: list[tuple[asyncio.Future[Any], Any, int]] = []
        self._deadlines: dict[asyncio.Future[Any], float] = {}
        """When each pending proposal times out, if the disk is fast."""
        self._confirmations = Confirmations(self._raft, monotonic, self._schedule_probes)
        self._notified_applied = self._raft.engine.applied_index
        self._notified_term: int | None = None
        self._notified_fatal = False
        self._is_suspended = False
        self._followers = Followers(self._raft)
        self._transfer = LeadershipTransfer(
            self._raft, self._followers, self._schedule_step, monotonic
        )

    # Lifecycle.

    async def start(self) -> None:
        """Listen, connect to peers and start stepping. Raises ConsensusError on failure."""
        self._loop = asyncio.get_running_loop()
        links = LinkPool(
            self.config,
            self._raft.link_policy,
            rng=self._rng,
            stored_moves=self._raft.engine.log.notes.get("moved"),
            node=NodeCallbacks(
                on_opened=self._link_opened,
                on_closed=self._link_closed,
                on_message=self._raft.receive,
                needs_step=self._raft.needs_step,
                step=self._step,
                step_probes=self._step_probes,
                on_moved=self._raft.members_moved,
                on_refusal=self._raft.link_refused,
                on_foreign_majority=self._on_foreign_majority,
                is_restarting=self.is_restarting,
            ),
        )
        links.peers.cluster_id = self._cluster_id and _origin(self._cluster_id)
        links.set_format(self._format_in_force)
        self._link_members(links)
        self._raft.is_congested, self._raft.send_early = links.is_congested, links.send
        self._raft.engine.call_soon = self._raft.snapshots.call_soon = self._loop.call_soon
        links.services = self.services
        self._reads = ReadIndex(self._raft, links, self._confirmations)
        self._successors = SuccessorSearch(self._raft, links)
        await links.start()
        self._links = links
        if not self.config.listens:  # there is no other leader to wait for
            self._raft.engine.set_election_deadline(self._monotonic())
        self._schedule_step()

    async def stop(self) -> None:
        """Close the links and the log. Pending callers get OutcomeUnknown."""
        if self._is_stopped:
            return
        self._is_stopped = True
        self._timer.cancel()
        if self._links is not None:
            await self._links.stop()
        self._fail_pending("the node stopped")
        self._raft.engine.log.close()
        self._transfer.stop()

    def _fail_pending(self, reason: str) -> None:
        for future in self._deadlines:
            if not future.done():
                future.set_exception(OutcomeUnknown(reason))
        self._confirmations.fail_all(reason)

    # Stepping: once per event loop iteration that has work.

    def _schedule_step(self) -> None:
        if not self._is_scheduled and not self._is_stopped:
            self._is_scheduled = True
            self._loop.call_soon(self._step_if_due)

    def _step_if_due(self) -> None:
        if self._is_scheduled:
            self._step()

    def _step(self) -> None:
        # Also called directly after each socket read. Waiting for the next loop iteration would
        # account for a third of the write latency.
        self._is_scheduled = False
        if self._is_stopped or self._links is None:
            return
        try:
            self._step_member(self._links)
            if self._raft.now >= self._next_tick_s:
                self._next_tick_s = self._raft.now + self.config.tick_interval_s
                self._expire()
                self._links.keep_alive()
                self._followers.observe()
        finally:
            self._timer.update()

    def _schedule_probes(self) -> None:
        if not self._are_probes_scheduled and not self._is_stopped:
            self._are_probes_scheduled = True
            self._loop.call_soon(self._step_probes)

    def _step_probes(self) -> None:
        """Send and complete probes. A whole step would cost three times as much."""
        self._are_probes_scheduled = False
        raft = self._raft
        if self._is_stopped or self._links is None:
            return
        if raft.fatal is not None or raft.disk_fault is not None:
            self._step()  # which sends nothing, and fails the callers
            return
        raft.update_clock()
        raft.probe.step()
        self._links.send(raft.take_outbox())
        self._confirmations.notify(raft.now)

    def _step_member(self, links: LinkPool) -> None:
        raft, started_s = self._raft, self._monotonic()
        log = raft.engine.log
        stored = (raft.engine.last_index, log.syncs_done)
        if raft.fatal is None:
            raft.step()
        else:
            raft.update_clock()
        if raft.fatal is not None or raft.disk_fault is not None:
            self._suspend(raft.fatal or "this node's journal cannot be written")
            return
        self._is_suspended = False
        links.send(raft.take_outbox())
        self._link_members(links)  # after sending, so that a removed member is informed
        results, self._results = self._results, []
        for future, result, error in results:
            self._resolve(future, result, error)
        self._notify_listeners()
        self._confirmations.notify(started_s)
        self._reads.after_step()
        has_stored_more = stored != (raft.engine.last_index, log.syncs_done)
        if raft.has_unsent_entries or raft.is_sync_due or raft.engine.is_behind:
            self._schedule_step()  # work remains, and nothing else may trigger a step soon
        elif has_stored_more and raft.quorum.is_majority({raft.name}):
            self._schedule_step()  # the only voter counts itself in its next step

    def _link_members(self, links: LinkPool) -> None:
        """Keep links to the members of the committed and the latest list."""
        committed, latest = lists = self._raft.quorum.committed, self._raft.quorum.latest
        if lists == self._linked:
            return
        self._linked, links.peers.committed = lists, committed
        stored = {**committed.addresses, **latest.addresses}
        addresses = {name: self.config.peers.get(name, stored[name]) for name in stored}
        links.set_members(addresses, committed.version + latest.version)
        links.learn_moves(self._moved)

    def _suspend(self, reason: str) -> None:
        """Drop all output, fail pending callers and close the links so that peers move on."""
        if not self._is_suspended and self._links is not None:
            self._is_suspended = True
            self._links.abort_all()
        self._raft.take_outbox()
        self._results = []
        self._fail_pending(reason)
        self._notify_listeners()

    def _resolve(self, future: asyncio.Future[Any], result: Any, error: int) -> None:
        if future.done():
            return
        if error == adapter.SUCCESS:
            future.set_result(result)
        elif error in (adapter.NOT_LEADER, adapter.DISCARDED):
            # DISCARDED also means that the entry was not applied: another entry was committed at
            # the same index.
            future.set_exception(NotLeader(self._raft.leader))
        else:
            future.set_exception(OutcomeUnknown(f"the proposal ended with PySyncObj error {error}"))

    def _expire(self) -> None:
        now = self._monotonic()
        due_s = now - self._raft.sync_wait_s
        if min(self._deadlines.values(), default=math.inf) <= due_s:
            for future, deadline_s in self._deadlines.items():
                if deadline_s <= due_s and not future.done():
                    future.set_exception(OutcomeUnknown("the proposal timed out"))
        self._confirmations.expire(now)

    def _notify_listeners(self) -> None:
        raft = self._raft
        leader_term = raft.engine.term if raft.is_ready_leader else None
        if leader_term != self._notified_term:
            previous, self._notified_term = self._notified_term, leader_term
            if previous is not None:
                logger.info("leader_lost node=%s term=%d", self.config.name, previous)
                self._call(self.on_leadership, False, previous)
            if leader_term is not None:
                logger.info("leader_elected node=%s term=%d", self.config.name, leader_term)
                self._call(self.on_leadership, True, leader_term)
        applied = raft.engine.applied_index
        if applied != self._notified_applied:
            self._notified_applied = applied
            self._call(self.on_applied, applied)
        if raft.fatal is not None and not self._notified_fatal:
            self._notified_fatal = True
            self._call(self.on_fatal, raft.fatal)

    def _call(self, callback: Callable[..., None] | None, *values: object) -> None:
        if callback is None:
            return
        try:
            callback(*values)
        except Exception:  # noqa: BLE001 - a callback must not break the link or the step
            logger.exception("listener_raised node=%s", self.config.name)

    # Link callbacks.

    def _link_opened(self, peer: str) -> None:
        self._raft.link_opened(peer)
        self._followers.link_opened(peer)
        self._schedule_step()

    def _link_closed(self, peer: str) -> None:
        self._raft.link_closed(peer)
        self._schedule_step()

    # Public API.

    async def propose(self, payload: bytes, *, timeout_s: float = 5.0) -> object:
        """Replicate `payload` and return the result of applying it on this node.

        Raises NotLeader, Overloaded or TooLarge if the entry was definitely not applied, and
        OutcomeUnknown if it may have been.
        """
        if self._transfer.is_active:
            await self._transfer.wait()
        if self._is_stopped or self._links is None:
            raise NotLeader(None)
        future = self._loop.create_future()
        self._raft.propose(payload, partial(self._queue_result, future), len(self._deadlines))
        self._deadlines[future] = self._monotonic() + timeout_s
        self._schedule_step()
        try:
            return await future
        finally:
            del self._deadlines[future]

    @property
    def membership(self) -> Membership:
        """The latest member list, which may not be committed yet."""
        return self._raft.quorum.latest

    def plan_add(self, name: str, address: str) -> Membership:
        """Return the member list with a new learner. Raises NotLeader or ChangeRefused."""
        return self._raft.changes.plan_add(name, address)

    def plan_remove(self, name: str) -> Membership:
        """Return the member list without `name`. Raises NotLeader or ChangeRefused."""
        return self._raft.changes.plan_remove(name)

    async def change_members(
        self, planned: Membership, payload: bytes = b"", *, timeout_s: float = 5.0
    ) -> object:
        """Commit a planned member list and `payload` in one entry, and return the latter's result.

        Raises ChangeRefused, or the errors of `propose`.
        """
        if self._is_stopped or self._links is None:
            raise NotLeader(None)
        future = self._loop.create_future()
        self._raft.changes.append(planned, payload, partial(self._queue_result, future))
        self._deadlines[future] = self._monotonic() + timeout_s
        self._schedule_step()
        try:
            return await future
        finally:
            del self._deadlines[future]

    def observe_syncs(self, observe: Callable[[float], None]) -> None:
        """Call `observe` with the duration of each sync of the journal."""
        self._raft.on_sync = observe

    def enable_recovery(self, build_payload: Callable[[], bytes]) -> None:
        """Continue after a majority has lost its memory. The payload is committed first."""
        self._raft.recovery_payload = build_payload

    def _queue_result(self, future: asyncio.Future[Any], result: Any, error: int) -> None:
        # Only queue the result: this runs inside a tick, where an exception would cause the entry
        # to be applied twice.
        self._results.append((future, result, error))

    def when_confirmed(
        self,
        callback: ConfirmationCallback,
        *,
        timeout_s: float = TIMEOUT_S,
        patience_s: float = 0.0,
    ) -> Confirmation:
        """Call `callback` with the term that a majority confirms after this call, or an error.

        The probe may be delayed by up to `patience_s` to share it with other callers. Raises
        NotLeader, or Overloaded if too many confirmations are pending.
        """
        if self._is_stopped or self._links is None:
            raise NotLeader(self._raft.leader)
        return self._confirmations.request(callback, timeout_s, patience_s)

    @property
    def confirmation_backlog_s(self) -> float:
        """How long the oldest confirmed request has been waiting for this node's CPU."""
        return self._confirmations.backlog_s

    @property
    def confirmation_round_s(self) -> float:
        """How long a majority now takes to confirm this node's leadership. No disk is involved."""
        return self._raft.probe.round_s(self._monotonic())

    async def find_fast_successor(self) -> str | None:
        """Return a follower that reaches a majority quickly without this node, if there is one."""
        return await self._successors.run()

    async def confirm_leadership(self, *, timeout_s: float = TIMEOUT_S) -> int:
        """Wait until a majority confirms this node's leadership, and return the term.

        Raises NotLeader, ProbeTimeout, Overloaded, or OutcomeUnknown if the node stops.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        confirmation = self.when_confirmed(partial(resolve, future), timeout_s=timeout_s)
        try:
            return await future
        finally:
            confirmation.forget()

    def when_current(self, callback: Callable[[bool], None]) -> PendingRead | None:
        """On a follower, call `callback` with whether a local read is now linearizable.

        Returns None, without a call, if there is no link to a leader.
        """
        return None if self._links is None else self._reads.request(callback)

    async def confirm_current(self) -> bool | None:
        """Wait for the result of `when_current`."""
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self.when_current(future.set_result) is None:
            return None
        return await shielded(future)

    @property
    def leader_streams(self) -> Multiplexer | None:
        """The streams to the leader, if it is another node and is connected."""
        leader = self._raft.leader
        return None if leader is None or self._links is None else self._links.streams.get(leader)

    @property
    def peer_streams(self) -> dict[str, Multiplexer]:
        """The streams to each connected peer."""
        return {} if self._links is None else dict(self._links.streams)

    def take_snapshot(self) -> None:
        """Start a snapshot, and compact the log when it is complete."""
        self._raft.engine.forceLogCompaction()

    @property
    def was_outvoted(self) -> bool:
        """The value of `record_outvoted`. A restart keeps it, but a forced new cluster does not."""
        noted = self._raft.engine.log.notes.get("outvoted")
        return bool(noted) and noted == _origin(self._cluster_id or "")

    def record_outvoted(self, *, is_outvoted: bool) -> None:
        """Store whether this node's state differs from that of a majority."""
        origin = _origin(self._cluster_id or "")
        self._raft.engine.log.note("outvoted", origin if is_outvoted else "")
        self._raft.is_outvoted = is_outvoted

    @property
    def outvoted_peers(self) -> frozenset[str]:
        """The peers that are known to be outvoted. A transfer chooses them last."""
        return self._raft.outvoted_peers

    @outvoted_peers.setter
    def outvoted_peers(self, peers: frozenset[str]) -> None:
        self._raft.outvoted_peers = peers

    def plan_transfer(self, to: str | None = None) -> str:
        """Check a transfer and return its target. Raises NotLeader or TransferFailed."""
        return self._transfer.plan(to)

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Transfer leadership and return the new leader. Raises NotLeader or TransferFailed."""
        return await self._transfer.run(to)

    def _on_foreign_majority(self) -> None:
        # A node without a journal keeps running: it may hold the better state, which a restart
        # would lose. After a forced recovery (`sole`), it is the other members that are obsolete.
        log = self._raft.engine.log
        if log.is_durable and not log.notes.get("sole"):
            self._raft.fail(
                f"{log.path} belongs to cluster {self._cluster_id}, but a majority of the members "
                "is in another cluster; correct storage.dir, or move the directory aside, list all "
                "members in node.peers and restart"
            )
            self._schedule_step()

    def set_cluster_id(self, cluster_id: str) -> None:
        """Record the cluster id and close links to members of other clusters."""
        self._cluster_id = cluster_id
        self._raft.engine.log.note("cluster_id", cluster_id)
        if self._links is not None:
            self._links.set_cluster_id(_origin(cluster_id))

    def set_address(self, member: str, address: str, revision: int) -> None:
        """Record a member's new address. A process at its old address is no longer accepted."""
        self._moved[member] = (revision, address)
        if self._links is not None:
            self._links.learn_moves(self._moved)

    def set_format(self, in_force: int) -> None:
        """Record the entry format in use, which every member must read from now on."""
        self._format_in_force = in_force
        if self._links is not None:
            self._links.set_format(in_force)

    @property
    def format_for_all(self) -> int:
        """The newest entry format that every member reads, and that may thus be proposed."""
        readable = self.config.formats[1]
        if self._format_in_force == readable:  # the usual case, which each heartbeat asks about
            return readable
        for peer in self._raft.peers:
            hello = self._links.hello_of(peer) if self._links is not None else None
            if hello is None:  # a disconnected peer may come back with an older version
                return max(self._format_in_force, self.config.base_format)
            readable = min(readable, hello.formats[1])
        return max(self._format_in_force, readable)

    @property
    def applied_term(self) -> int | None:
        """The current term, once it has a leader and this node has applied one of its entries."""
        engine = self._raft.engine
        is_current = engine.leader and engine.entry_term(engine.applied_index) == engine.term
        return engine.term if is_current else None

    @property
    def have_all_restarted(self) -> bool:
        """Whether the state comes only from journals, and from no peer that kept running."""
        hellos = () if self._links is None else map(self._links.hello_of, self._raft.peers)
        peers = [hello.is_restarting for hello in hellos if hello and hello.cluster_id]
        return all(peers) if peers else not self._started_empty

    @property
    def link_faults(self) -> tuple[str, ...]:
        """A refused reload of the certificates, their expiry, and members that are too old."""
        return () if self._links is None else self._links.faults

    @property
    def certificate_expiries(self) -> list[Expiry]:
        """When the certificate in use and its CAs end."""
        return [] if self._links is None else self._links.certificate_expiries

    def refresh_certificates(self) -> None:
        """Reload the certificate files for new links."""
        if self._links is not None:
            self._links.refresh_certificates()

    @property
    def leader_api_url(self) -> str | None:
        """The leader's API URL, if known."""
        leader = self._raft.leader
        if leader == self.config.name:
            return self.config.api_url
        if leader is None or self._links is None:
            return None
        return self._links.api_urls.get(leader)

    def status(self) -> Status:
        """Return this node's current view of the cluster."""
        return _build_status(
            self._raft, self._links, self._followers, self._cluster_id, self._format_in_force
        )


ROLES = ("follower", "candidate", "leader")


def _origin(cluster_id: str) -> str:
    """Return the part of the id that links compare. A recovery changes only the rest."""
    return cluster_id.partition(".")[0]


def _build_status(
    raft: RaftMember,
    links: LinkPool | None,
    followers: Followers,
    cluster_id: str | None,
    format_in_force: int,
) -> Status:
    raft.update_clock()
    engine, snapshots = raft.engine, raft.snapshots
    created_at_s = snapshots.created_at_s
    role = "learner" if raft.quorum.is_joining(raft.name) else ROLES[engine.role]
    return Status(
        name=raft.name,
        role="quarantined" if raft.is_quarantined else role,
        term=engine.term,
        leader=raft.leader,
        has_quorum=raft.quorum.is_majority(raft.available()),
        cluster_id=cluster_id,
        commit_index=engine.commit_index,
        applied_index=engine.applied_index,
        log_entries=len(engine.log),
        log_bytes=engine.log.size_bytes,
        snapshot_index=snapshots.index,
        snapshot_bytes=snapshots.size_bytes,
        snapshot_age_s=None if created_at_s is None else raft.now - created_at_s,
        leader_contact_age_s=raft.leader_contact_age_s,
        storage="journal" if engine.log.is_durable else "memory",
        disk_fault=raft.disk_fault,
        file_fault=engine.log.file_fault,
        stepped_age_s=raft.now - raft.stepped_at,
        certificate_left_s=None if links is None else links.certificate_left_s,
        formats=raft.config.formats,
        format_in_force=format_in_force,
        missing_links=() if links is None else links.missing_links(),
        peers=tuple(_build_peer_status(raft, links, followers, peer) for peer in raft.peers),
    )


def _build_peer_status(
    raft: RaftMember, links: LinkPool | None, followers: Followers, peer: str
) -> PeerStatus:
    engine = raft.engine
    match_index = engine.match_index.get(raft.members[peer]) if engine.is_leader else None
    hello = None if links is None else links.hello_of(peer)
    address = raft.config.peers.get(peer, raft.quorum.latest.addresses[peer])
    if links is not None and peer in links.peers.members.addresses:
        address = links.addresses.lookup(peer)
    record = followers.record_of(peer)
    return PeerStatus(
        name=peer,
        address=address,
        is_learner=raft.quorum.is_joining(peer),
        connected=peer in raft.links,
        api_url=None if links is None else links.api_urls.get(peer),
        match_index=match_index,
        last_heard_age_s=None if links is None else links.last_heard_age_s(peer),
        quarantined=raft.peer_is_quarantined(peer),
        formats=None if hello is None else hello.formats,
        lag_s=record.lag_s(raft.now),
        reconnects=record.reconnects(raft.now),
    )
