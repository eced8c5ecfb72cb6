"""A Raft member without network I/O: PySyncObj combined with the patches.

The caller supplies messages, link events and a clock, so the same code runs in production and in
the simulator. The order of operations in `RaftMember.step` is safety-critical.
"""

import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from coordinator.consensus.base import adapter
from coordinator.consensus.base.adapter import CallbackTransport, Member, logger
from coordinator.consensus.base.codec import Message
from coordinator.consensus.base.interface import (
    ConsensusConfig,
    NotLeader,
    Overloaded,
    SlicedMachine,
    StateMachine,
    TooLarge,
)
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.patches.adaptive_timeout import AdaptiveTimeout
from coordinator.consensus.patches.base import MemberOptions, RaftPatch, group_hooks, overrides
from coordinator.consensus.patches.engine import Engine
from coordinator.consensus.patches.membership import MembershipChanges
from coordinator.consensus.patches.quorum import MAJORITY, Quorum
from coordinator.consensus.raft.outbox import Frames, Outbox
from coordinator.consensus.raft.probe import LeadershipProbe, ProbeCallback
from coordinator.consensus.storage.disk import DiskFailed, DiskUnwritable
from coordinator.consensus.storage.memory_log import MemoryLog
from coordinator.consensus.storage.snapshots import SlicingAdapter, SnapshotStore

LIBRARY_MESSAGES: Final = frozenset(
    {
        "append_entries",
        "next_node_idx",
        "request_vote",
        "timeout_now",
        "apply_command",
        "apply_command_response",
    }
)
TICK_FAILURES_MAX: Final = 3
TICK_FAILURES_S: Final = 10.0
"""Three failed ticks within this time are fatal. A single failure may be transient."""
CHUNK_BURST_INTERVAL_S: Final = 0.005
"""Pause between 2 MiB bursts of snapshot chunks. Allows 400 MB/s, more than a link carries."""
DISK_RETRY_S: Final = 0.5
"""Retry interval for a full or read-only disk."""
SLOW_SYNC_S: Final = 2.0
"""The longest sync that timeouts allow for. An election takes up to three, within a 10 s lease."""
HUNG_SYNC_S: Final = 15.0
"""A sync that lasts this long is a disk fault, which bounds what queues up behind it. Around a
checkpoint, one sync of the journal flushes the disk up to five times."""
NEVER_S: Final = 1e9
"""An interval so long that it disables time-based compaction, which an idle log does not need."""


class RaftMember:
    """The member `config.name`. Encoded messages collect until `take_outbox`."""

    has_unsent_entries = False
    """On the leader, whether a peer needs more entries than the last step was allowed to send."""
    recovery_payload: Callable[[], bytes] | None = None
    """Builds the entry that tells the state machine that committed entries may have been lost.
    Without it, this node starts no recovery election."""
    is_outvoted = False
    """Whether this node's state is known to differ from that of a majority."""
    outvoted_peers: frozenset[str] = frozenset()
    """The peers that have said so of their own state."""

    def __init__(
        self,
        config: ConsensusConfig,
        machine: StateMachine | SlicedMachine,
        patches: Sequence[RaftPatch],
        *,
        rng: random.Random,
        clock: Callable[[], float],
    ) -> None:
        self.config = config
        self.name = config.name
        self.rng = rng
        self.now = self.stepped_at = self.links_changed_s = clock()
        self.links: set[str] = set()
        self.is_quarantined = False
        self.fatal: str | None = None
        self.disk_fault: str | None = None
        self.distrusted: set[str] = set()
        self.send_early: Callable[[Frames], None] | None = None
        """Sends the messages that are ready before a sync begins, so that peers sync meanwhile."""
        self.on_sync: Callable[[float], None] = lambda _took_s: None
        self.patches = tuple(patches)
        self._clock = clock
        self._failures: deque[float] = deque(maxlen=TICK_FAILURES_MAX)
        self._heard_at_s: float | None = None
        self._last_ack: tuple[str, int, int] | None = None
        """The peer, term and index of the last acknowledgement on a link that is still open."""
        self._last_ack_at_s = 0.0
        self._next_burst_s = 0.0
        self._disk_retry_s = 0.0
        self._sync_began_s = self._last_sync_s = 0.0
        self._transport = CallbackTransport(self._from_library)
        options = self._build_options(machine)
        self._outbox = Outbox(options.log)
        self.snapshots = options.snapshots
        self.entry_bytes_max = options.entry_bytes_max
        self.in_flight_max = options.in_flight_max
        self.log_bytes_max = options.log_bytes_max
        self.link_policy = options.links
        self.is_congested: Callable[[str], bool] = lambda _peer: False
        adapter.use_clock(clock)
        self.engine = Engine(
            self.name,
            [MAJORITY],
            settings=options.settings,
            transport=self._transport,
            log=options.log,
            snapshots=options.snapshots,
            rng=rng,
            apply=options.apply,
            may_campaign=self._may_campaign,
        )
        self.quorum = Quorum(
            self.name,
            self.engine,
            self._transport,
            Membership(0, dict(config.peers)),
            AdaptiveTimeout(config.fallback_timeout_s),
        )
        self.link_policy.extra_timeout_s = self.extra_timeout_s
        self.members: dict[str, Member] = self.quorum.members
        self.probe = LeadershipProbe(self)
        self._attached: list[RaftPatch] = []
        for patch in self.patches:
            patch.attach(self)
            self._attached.append(patch)
        self._incoming = group_hooks(patch.incoming() for patch in self.patches)
        self._outgoing = group_hooks(patch.outgoing() for patch in self.patches)
        self._delivered = group_hooks(patch.delivered() for patch in self.patches)
        self._outgoing_any = self._outgoing.pop("*", ())
        # Steps are the hot path, so skip patches that do not override these hooks.
        self._before_step = [c.before_step for c in self.patches if overrides(c, "before_step")]
        self._after_step = [c.after_step for c in self.patches if overrides(c, "after_step")]

    def _build_options(self, machine: StateMachine | SlicedMachine) -> MemberOptions:
        config = self.config
        shortest, longest = config.election_timeout_s
        settings: dict[str, Any] = {
            "autoTick": False,
            "appendEntriesUseBatch": True,  # `_tick` replicates once per step
            "dynamicMembershipChange": True,  # disabled by `membership-gate`
            "appendEntriesPeriod": config.ping_interval_s,
            "raftMinTimeout": shortest,
            "raftMaxTimeout": longest,
            "connectionTimeout": longest,  # unused with our transport
            "logCompactionMinEntries": config.compaction_min_entries,
            "logCompactionMinTime": NEVER_S,
            "useFork": False,
            "tcp_keepalive": None,
        }
        sliced = machine if isinstance(machine, SlicedMachine) else SlicingAdapter(machine)
        snapshots = SnapshotStore(sliced)
        snapshots.clock = lambda: self.now
        snapshots.on_unknown = self.fail
        options = MemberOptions(config, settings, MemoryLog(), snapshots, machine.apply)
        for patch in self.patches:
            patch.prepare(options)
        return options

    # Input.

    def link_opened(self, peer: str) -> None:
        """Handle a new link to `peer`. Nothing from an earlier link may arrive afterwards."""
        self.update_clock()
        self.links.add(peer)
        self.links_changed_s = self.now
        self._transport.connect(self.members[peer])
        self.probe.link_opened(peer)
        for patch in self.patches:
            patch.link_opened(peer)

    def link_closed(self, peer: str) -> None:
        """Handle a closed link, and discard the unsent messages for `peer`."""
        self.update_clock()
        self.links.discard(peer)
        self.links_changed_s = self.now
        self._outbox.discard(peer)
        self._last_ack = None
        self._transport.disconnect(self.members[peer])
        self.snapshots.restart(self.members[peer])
        for patch in self.patches:
            patch.link_closed(peer)

    def link_refused(self) -> None:
        """Handle a refused link, which shows that a member is running."""
        self.links_changed_s = self._clock()

    def members_moved(self, note: str, moved: Iterable[str]) -> None:
        """Persist the new addresses (`note`) and notify the patches."""
        self.engine.log.note("moved", note)
        for patch in self.patches:
            patch.members_moved(moved)

    def set_members(self, committed: Membership, latest: Membership) -> None:
        """Store the committed member list, and count majorities in the latest."""
        previous = self.quorum.latest
        self.quorum.set_members(committed, latest, self.links, self.now)
        self.engine.log.note("members", committed.to_json())
        for removed in previous.addresses.keys() - latest.addresses.keys():
            self.snapshots.restart(self.members[removed])
        for patch in self._attached:
            patch.members_changed(previous)

    def needs_step(self, peer: str, message: Message) -> bool:
        """Return False for a message that changes no role, commits nothing and needs no append."""
        engine, member = self.engine, self.members[peer]
        if message["type"] in {"probe", "probe_ack"}:
            return bool(message["term"] != engine.term)
        if message["type"] != "next_node_idx" or not message["success"]:
            return True
        if engine.match_index.get(member) == engine.last_index:
            return False
        is_committed = engine.is_leader and message["next_node_idx"] <= engine.commit_index + 1
        return not is_committed or engine.next_index.get(member, 0) <= engine.last_index

    def receive(self, peer: str, message: Message) -> None:
        """Handle a message, unless the disk is unwritable or the peer's journal is outdated."""
        self.update_clock()
        if self.disk_fault is not None or peer in self.distrusted:
            return
        kind = message["type"]
        if kind == "next_node_idx" and peer not in self.quorum.peers:
            return
        rewritten: Message | None = message
        for rewrite in self._incoming.get(kind, ()):
            rewritten = rewrite(peer, message)
            if rewritten is None:
                return
            message = rewritten
        if kind == "append_entries" and message["term"] >= self.engine.term:
            self._heard_at_s = self.now
        elif kind == "next_node_idx" and self.engine.is_leader:
            self._heard_at_s = self.now  # if it is deposed, its state is current up to here
        if kind in LIBRARY_MESSAGES:
            self._transport.deliver(self.members[peer], message)
            for observe in self._delivered.get(kind, ()):
                observe(peer, message)
        elif kind == "response_vote":
            self.quorum.add_vote(peer, message["term"])
        elif kind == "probe":
            self.probe.on_probe(peer, message)
        elif kind == "probe_ack":
            self.probe.on_ack(peer, message)

    def propose(self, payload: bytes, callback: adapter.ResultCallback, in_flight: int) -> None:
        """Queue an entry. `callback` receives its result in a later step.

        Raises TooLarge, NotLeader or Overloaded without queuing it.
        """
        if self.entry_bytes_max is not None and len(payload) > self.entry_bytes_max:
            raise TooLarge(
                f"the entry has {len(payload)} bytes; the limit is {self.entry_bytes_max}"
            )
        if not self.engine.is_leader:
            raise NotLeader(self.leader)
        if self.in_flight_max is not None and in_flight >= self.in_flight_max:
            raise Overloaded(f"{in_flight} proposals are waiting")
        if self.log_bytes_max is not None and self.engine.log.size_bytes > self.log_bytes_max:
            raise Overloaded(f"the Raft log is full ({self.engine.log.size_bytes} bytes)")
        self.engine.propose(payload, callback)

    def confirm(self, callback: ProbeCallback, by_s: float = 0.0) -> None:
        """Join the next leadership probe, which may be delayed until `by_s`."""
        self.probe.request(callback, by_s)

    def offer_leadership(self, peer: str) -> bool:
        """Ask `peer` to start an election now. Return False unless it has the whole log."""
        engine = self.engine
        member = self.members[peer]
        if peer not in self.quorum.voters or engine.has_proposals:
            return False
        if not engine.is_leader or engine.match_index.get(member, 0) != engine.last_index:
            return False
        self.send(peer, {"type": "timeout_now", "term": engine.term})
        return True

    # Stepping.

    def step(self) -> None:
        """Process all input since the last step, and start a sync unless one is in progress.

        If a sync fails, `disk_fault` is set and the outbox is discarded.
        """
        self.update_clock()
        self.stepped_at = self.now
        log = self.engine.log
        if log.is_syncing or self._is_retry_due():
            self._sync()
        if self.disk_fault is not None:
            return
        try:
            self._tick()
        except Exception:  # noqa: BLE001 - counted, and fatal when it repeats
            logger.exception("tick_failed node=%s", self.name)
            self._failures.append(self.now)
            if self._failures[0] > self.now - TICK_FAILURES_S and (
                len(self._failures) == TICK_FAILURES_MAX
            ):
                self.fail("the Raft tick fails repeatedly; see tick_failed in the log")
        if self.engine.applied_index > self.engine.commit_index:
            self.fail(
                f"applied index {self.engine.applied_index} exceeds commit index "
                f"{self.engine.commit_index}"
            )
        if self.is_sync_due:
            if self.send_early is not None:
                self.send_early(self._outbox.take())
            self._sync()
        if log.is_syncing:
            for peer in self._outbox.take_unanswered():
                self.send_keepalive(peer)

    @property
    def is_sync_due(self) -> bool:
        """Whether to start a sync. Other work waits if an election would queue behind it."""
        engine, log = self.engine, self.engine.log
        if log.is_syncing:
            return False
        if log.has_unsynced_changes:
            return log.has_unsynced_vote or not self._expects_slow_election()
        if not log.is_behind or self._expects_slow_election():
            return False
        return engine.entry_term(engine.commit_index) == engine.term  # the election is over

    def _expects_slow_election(self) -> bool:
        """Whether the leader has just missed two pings, and a sync would outlast the timeout."""
        shortest_s, longest_s = self.config.election_timeout_s
        if self._last_sync_s < shortest_s or self.engine.is_leader or self._heard_at_s is None:
            return False
        return 2 * self.config.ping_interval_s < self.now - self._heard_at_s < longest_s

    def _is_retry_due(self) -> bool:
        return self.disk_fault is not None and self.fatal is None and self.now >= self._disk_retry_s

    def _sync(self) -> None:
        """Start a sync or check on the one in progress, and act on its outcome."""
        log = self.engine.log
        is_voting = log.has_unsynced_vote and self.engine.leader is None
        if not log.is_syncing:
            self._sync_began_s = self._clock()
        try:
            log.sync()
        except DiskUnwritable as error:
            self._suspend(str(error))
            self._disk_retry_s = self.now + DISK_RETRY_S
            return
        except DiskFailed as loss:
            self._suspend(str(loss))
            self.fail(f"a journal write failed: {loss}")
            return
        took_s = self._clock() - self._sync_began_s
        if not log.is_syncing:
            self._after_sync(took_s, is_voting=is_voting)
        elif took_s > HUNG_SYNC_S:
            self._suspend(f"{log.path}: the disk has not finished a sync in {HUNG_SYNC_S:g} s")

    def _after_sync(self, took_s: float, *, is_voting: bool) -> None:
        self._last_sync_s = min(took_s, SLOW_SYNC_S)
        self.on_sync(took_s)
        self._outbox.release()
        if is_voting:  # the other voters may be one sync behind
            deadline_s = max(self.engine.election_deadline_s, self.now)
            self.engine.set_election_deadline(deadline_s + self._last_sync_s)
        if self.disk_fault is not None:
            logger.warning("disk_recovered node=%s", self.name)
            self.disk_fault = None

    def _suspend(self, reason: str) -> None:
        # Memory is ahead of the disk until the sync succeeds, so send nothing that peers could rely
        # on. To them this node appears stalled.
        if self.disk_fault is None:
            logger.error("disk_refused node=%s what=%r", self.name, reason)
            self.engine.step_down()
            self.probe.step()
        self.disk_fault = reason
        self._outbox.clear()

    def _tick(self) -> None:
        for before_step in self._before_step:
            before_step()
        engine = self.engine
        self.snapshots.work()
        if (
            engine.log.size_bytes > self.config.compaction_min_bytes
            and not self.snapshots.is_creating
        ):
            engine.forceLogCompaction()
        self.quorum.report_progress(self.now)
        engine.doTick(0.0)
        engine.append_proposals()
        self.quorum.report_votes()
        has_unsent_entries, self.has_unsent_entries = self.has_unsent_entries, False
        if engine.is_leader and (
            has_unsent_entries
            or engine.sent != (engine.last_index, engine.commit_index)
            or self._is_chunk_burst_due()
        ):
            engine.replicate()
        for after_step in self._after_step:
            after_step()
        self.probe.step()

    def _is_chunk_burst_due(self) -> bool:
        # Up-to-date peers reply to each burst immediately. Without a pause this would spin.
        if not self.snapshots.is_sending or self.now < self._next_burst_s:
            return False
        self._next_burst_s = self.now + CHUNK_BURST_INTERVAL_S
        return True

    def update_clock(self) -> None:
        """Update `now` and point PySyncObj at this member's clock."""
        adapter.use_clock(self._clock)
        self.now = self._clock()

    def _may_campaign(self) -> bool:
        voters = self.quorum.voters
        if self.name not in voters or not (self.links or len(voters) == 1):
            return False
        return all(patch.may_campaign() for patch in self.patches)

    def fail(self, reason: str) -> None:
        """Record a fatal error, after which the process must exit."""
        if self.fatal is None:
            self.fatal = reason
            logger.critical("fatal node=%s what=%r", self.name, reason)

    # Output.

    def _from_library(self, peer: str, message: Message) -> bool:
        if peer == MAJORITY.id:  # it is never connected, so this is a vote request
            self.quorum.start_election()
            for voter in sorted(self.quorum.candidates - {self.name}):
                self._from_library(voter, self.quorum.vote_request(message))
            return True
        rewritten: Message | None = message
        for rewrite in self._outgoing.get(message["type"], ()):
            rewritten = rewrite(peer, message)
            if rewritten is None:
                return False
            message = rewritten
        return self._is_repeated_ack(peer, message) or self.send(peer, message)

    def _is_repeated_ack(self, peer: str, message: Message) -> bool:
        """Whether the same acknowledgement went to `peer` within the last tick. Notes a new one.

        A leader announces each commit in an empty append, which PySyncObj acknowledges too. That
        would wake the leader twice more for each write, and tell it nothing.
        """
        if message["type"] != "next_node_idx" or not message["success"]:
            return False
        ack = peer, self.engine.term, message["next_node_idx"]
        if ack == self._last_ack and self.now < self._last_ack_at_s + self.config.tick_interval_s:
            return True
        self._last_ack, self._last_ack_at_s = ack, self.now
        return False

    def send(self, peer: str, message: Message) -> bool:
        """Add a message to the outbox. Return False if `peer` is not connected."""
        if peer not in self.links:
            return False
        for rewrite in self._outgoing_any:
            message = rewrite(peer, message) or message
        self._outbox.add(peer, message)
        return True

    def send_keepalive(self, peer: str) -> None:
        """Respond to a leader's append without acknowledging or rejecting it."""
        response = {"next_node_idx": self.engine.last_index + 1, "reset": False, "success": False}
        self.send(peer, {"type": "next_node_idx", **response})

    def take_outbox(self) -> Frames:
        """Remove and return the encoded messages that may be sent now."""
        return self._outbox.take()

    # Queries.

    def peer_is_quarantined(self, peer: str) -> bool:
        """Return whether `peer` recently reported being quarantined."""
        return any(patch.peer_is_quarantined(peer) for patch in self.patches)

    def available(self) -> set[str]:
        """Return the nodes, this one included, that are connected and not quarantined."""
        peers = {p for p in self.links - self.distrusted if not self.peer_is_quarantined(p)}
        return peers if self.is_quarantined else peers | {self.name}

    @property
    def peers(self) -> tuple[str, ...]:
        """The other members, including a learner."""
        return self.quorum.peers

    @property
    def changes(self) -> MembershipChanges:
        """Plans and appends membership changes."""
        return next(patch for patch in self.patches if isinstance(patch, MembershipChanges))

    @property
    def is_ready_leader(self) -> bool:
        """Whether this node leads and has applied an entry of its term, so its state is current."""
        engine = self.engine
        return engine.is_leader and engine.applied_index >= engine.no_op_index > 0

    @property
    def leader(self) -> str | None:
        """The presumed leader, or None if it is unknown, disconnected or silent."""
        if self.engine.is_leader:
            return self.name
        leader = self.engine.leader
        if leader not in self.links or self._heard_at_s is None:
            return None
        age_s = self.now - self._heard_at_s
        timeout_s = self.config.election_timeout_s[1] + self.extra_timeout_s()
        return leader if age_s <= timeout_s else None

    def extra_timeout_s(self) -> float:
        """Return how much longer than usual a peer may be silent."""
        return self.quorum.adaptive_timeout.extra_s(self.now)

    @property
    def sync_wait_s(self) -> float:
        """How long a change may have to wait for the disk: a sync in progress, and then its own."""
        running_s = self.now - self._sync_began_s if self.engine.log.is_syncing else 0.0
        return 2 * min(max(self._last_sync_s, running_s), SLOW_SYNC_S)

    @property
    def leader_contact_age_s(self) -> float | None:
        """Time since the leader's last append or, on the leader, since a majority responded.

        On a deposed leader, it is the time since the last response in its term.
        """
        if not self.engine.is_leader:
            return None if self._heard_at_s is None else max(0.0, self.now - self._heard_at_s)
        return max(0.0, self.now - self.quorum.responded_at_s)
