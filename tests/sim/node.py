"""One node of the consensus simulation: the real `RaftMember` on the simulated network.

Runs the member's steps, serves client requests, and reports to the cluster's checker after each
step. A node that starts empty is *quarantined*: it may have voted before, so it does not vote until
it has caught up and is *admitted*.

In one *step*, the member handles its timers and input, writes to its disk and queues messages in
its outbox. `raft.engine` is the underlying PySyncObj object. `raft.fatal` is the reason why a real
process would exit now, and `raft.disk_fault` is set while the disk is full. A *numbered command* is
an entry that only records its number (see `machine.py`).
"""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from coordinator.consensus import ConsensusError, NotLeader, Overloaded
from coordinator.consensus.base.adapter import DISCARDED, NOT_LEADER, SUCCESS
from coordinator.consensus.base.codec import decode_message
from coordinator.consensus.patches.peers_setting import REMOVED
from coordinator.consensus.raft.member import RaftMember
from tests.sim.checker import Violation
from tests.sim.disk import PowerCut
from tests.sim.machine import SimStateMachine, encode_numbered_command

if TYPE_CHECKING:
    from tests.sim.cluster import SimCluster

TICK_S: Final = 0.03
RECOVERY_PAYLOAD: Final = encode_numbered_command(0)
"""Command 0, with which a new leader reports that committed entries may have been lost."""
DEFINITE_REFUSALS: Final = (NOT_LEADER, DISCARDED)

ResultCallback = Callable[[str, Any], None]
"""Response callback: ("done", result), ("refused", leader) or ("unknown", None)."""


class SimNode:
    """One process of a node, from start to exit."""

    def __init__(self, cluster: SimCluster, name: str, boot_number: int) -> None:
        self.name = name
        self.node_id = f"{name}.{boot_number}"
        self.is_alive = True
        self.is_paused = False
        self.machine = SimStateMachine()
        self._cluster = cluster
        self._is_scheduled = False
        self._is_suspended = False
        """Whether it has closed its connections because its disk is full."""
        self._pending_callbacks: list[Callable[[], None]] = []
        clock = cluster.clock(name)
        # `rates` has the speed of each node's clock relative to the simulation's time.
        self._tick_s = TICK_S / cluster.rates[name]
        self.raft = RaftMember(
            cluster.config(name),
            self.machine,
            cluster.build_patches(name),
            rng=random.Random(f"{cluster.seed} {self.node_id}"),
            clock=clock,
        )
        self.raft.send_early = self._send_early  # for the messages that need not wait for the disk
        self.raft.recovery_payload = lambda: RECOVERY_PAYLOAD
        self._reported_index = self.raft.engine.applied_index
        cluster.world.call_after(cluster.world.rng.uniform(0, self._tick_s), self._tick)

    @property
    def is_running(self) -> bool:
        """Alive and not paused."""
        return self.is_alive and not self.is_paused

    @property
    def is_admitted(self) -> bool:
        """Alive, and not in quarantine."""
        return self.is_alive and not self.raft.is_quarantined

    @property
    def has_state(self) -> bool:
        """Whether it is admitted and knows of an election, possibly as the only node that does."""
        return self.is_admitted and self.raft.engine.term > 0

    def describe_position(self) -> str:
        """Describe the node's position for violation messages."""
        engine = self.raft.engine
        where = f"term {engine.term} applied {engine.applied_index} of {engine.last_index}"
        return f"{self.node_id} {where}{'' if self.is_admitted else ' quarantined'}"

    # Network callbacks.

    def on_open(self, peer: str) -> None:
        """Handle a new connection."""
        self.raft.link_opened(peer)
        self.schedule_step()

    def on_close(self, peer: str) -> None:
        """Handle a closed connection."""
        self.raft.link_closed(peer)
        if not self.is_paused:
            self.schedule_step()

    def on_message(self, peer: str, frame: bytes) -> None:
        """Handle a message."""
        try:
            self.raft.receive(peer, decode_message(frame))
        except Violation:
            raise
        except Exception as error:  # a real node would close the connection
            raise Violation(f"{self.node_id} failed on a message: {error!r}") from error
        self._report_to_checker()
        self.schedule_step()

    # Steps.

    def _tick(self) -> None:
        if self.is_alive:
            self._cluster.world.call_after(self._tick_s, self._tick)
            self.schedule_step()

    def schedule_step(self) -> None:
        """Schedule a step right after the current event."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._cluster.world.call_after(0.0, self._step)

    def _step(self) -> None:
        self._is_scheduled = False
        if not self.is_running:
            return
        try:
            self.raft.step()
        except PowerCut:
            self._cluster.kill_and_restart(self.name)
            return
        if self.raft.fatal == REMOVED:
            self._cluster.restart_removed_node(self.name)
            return
        if self.raft.fatal is not None and self._cluster.has_broken_disk(self.name):
            self._cluster.kill_and_restart(self.name)
            return
        if self.raft.disk_fault is not None:
            self._suspend()
            return
        self._is_suspended = False
        self._report_to_checker()
        self._send(self.raft.take_outbox())
        callbacks, self._pending_callbacks = self._pending_callbacks, []
        for callback in callbacks:
            callback()

    def _send_early(self, outbox: dict[str, list[bytes]]) -> None:
        # Peers can learn of a commit from these messages, although the sync then ends this process.
        self._report_applied()
        self._send(outbox)

    def _send(self, outbox: dict[str, list[bytes]]) -> None:
        for peer, frames in outbox.items():
            self._cluster.network.send(self.name, peer, frames)

    def _suspend(self) -> None:
        """On an unwritable disk, close connections and respond to no client, like a real node."""
        self._pending_callbacks = []
        if not self._is_suspended:
            self._is_suspended = True
            for peer in sorted(self.raft.links):
                self._cluster.network.sever(self.name, peer)

    def _report_to_checker(self) -> None:
        """Report this node's leadership and newly applied entries to the checker."""
        raft, checker = self.raft, self._cluster.checker
        engine = raft.engine
        if raft.fatal is not None:
            raise Violation(f"{self.node_id} exits: {raft.fatal}")
        if engine.is_leader:
            checker.check_leader(self.node_id, engine.term)
            # A leader is ready once it has applied an entry of its own term.
            if raft.is_ready_leader:
                checker.record_ready_leader(engine.term, self._cluster.world.now)
        self._report_applied()

    def _report_applied(self) -> None:
        engine, checker = self.raft.engine, self._cluster.checker
        applied = engine.applied_index
        if applied == self._reported_index:
            return
        if applied > engine.commit_index:
            raise Violation(f"{self.node_id} applied {applied} above commit {engine.commit_index}")
        first = engine.first_index
        for index in range(max(first, self._reported_index + 1), applied + 1):
            entry = engine.log[index - first]
            checker.record_applied(self.node_id, index, entry)
            command, _index, _term = entry
            if command[1:] == RECOVERY_PAYLOAD:  # the first byte is the type of the command
                checker.recoveries.add(index)
        self._reported_index = applied
        checker.check_state_hash(self.node_id, applied, self.machine.history_hash)

    # Client requests.

    def submit(self, payload: bytes, callback: ResultCallback) -> None:
        """Propose an entry. `callback` runs at most once, and never after the process exits."""

        def on_outcome(result: Any, error: int) -> None:
            # Respond after the step, like the real event loop, so a crash in the step sends no
            # response.
            if error == SUCCESS:
                kind = "done"
            else:
                kind = "refused" if error in DEFINITE_REFUSALS else "unknown"
            self._pending_callbacks.append(lambda: callback(kind, result))

        try:
            # With `in_flight=0`, the limit on waiting proposals never refuses this one.
            self.raft.propose(payload, on_outcome, in_flight=0)
        except NotLeader, Overloaded:
            callback("refused", self.raft.leader)
        except ConsensusError as error:
            raise Violation(f"{self.node_id} refuses a small command: {error}") from error
        else:
            self.schedule_step()

    def propose(self, command: int) -> None:
        """Propose a numbered command and record the response in the checker."""
        checker = self._cluster.checker

        def on_result(kind: str, result: Any) -> None:
            if kind == "done":
                # `result` is the log index. If a majority has lost the entries from `lost_from` on,
                # a later commit is allowed only after the leader has reported that loss.
                if result >= (checker.lost_from or 0):
                    checker.check_loss_reported(self.node_id)
                checker.record_acknowledged(command, result)
            elif kind == "refused":
                checker.record_refused(command)

        self.submit(encode_numbered_command(command), on_result)

    def transfer_leadership(self, target: str) -> None:
        """Transfer leadership, if this node leads and the target has caught up."""
        if target in self.raft.peers:
            self.raft.offer_leadership(target)
            self.schedule_step()

    def toggle_membership(self, name: str) -> None:
        """Remove `name` if it is a member, and add it otherwise. Raises if that is refused."""
        changes = self.raft.changes
        if name in self.raft.quorum.latest.addresses:
            planned = changes.plan_remove(name)
        else:
            planned = changes.plan_add(name, f"{name}:1")
        # The entry carries no command besides the member list, and nobody awaits its result.
        changes.append(planned, payload=b"", callback=lambda _result, _error: None)
        self.schedule_step()

    def compact(self) -> None:
        """Take a snapshot now, regardless of work in progress."""
        if not self.raft.snapshots.is_creating:
            self.raft.engine.forceLogCompaction()
            self.schedule_step()

    def read_linearizably(
        self, read: Callable[[SimStateMachine], Any], callback: ResultCallback
    ) -> None:
        """Perform a linearizable read: confirm leadership, then read the local state."""
        checker, world = self._cluster.checker, self._cluster.world
        # The read must include every log index that was acknowledged before it began.
        requested_s, acknowledged_index = world.now, checker.highest_acknowledged

        def respond(term: int) -> None:
            checker.check_confirmation(
                self.node_id,
                term,
                requested_s=requested_s,
                # A loss of committed entries during the read lowers that index.
                acknowledged_index=min(acknowledged_index, checker.highest_acknowledged),
                applied=self.raft.engine.applied_index,
            )
            callback("done", read(self.machine))

        def on_confirmed(term: int | None) -> None:
            if term is None:
                self._pending_callbacks.append(lambda: callback("refused", None))
            else:
                self._pending_callbacks.append(lambda: respond(term))

        self.raft.confirm(on_confirmed)
        self.schedule_step()
