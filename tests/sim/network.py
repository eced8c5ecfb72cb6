"""The network of the consensus simulation. As in TCP, messages stay in order until a disconnect.

Simulates delays, disconnect detection and reconnection for opaque messages. It can also be worse
than TCP, by delivering a *stray*: a late copy of a message, possibly on the next connection. A node
is *running* if it is alive and not paused.
"""

from dataclasses import dataclass, field
from typing import Protocol

from tests.sim.world import World

IDLE_TIMEOUT_S = 1.0
"""Idle timeout of a connection, as in the real transport."""
IDLE_CHECK_S = 0.1
DETECT_BREAK_S = 0.05
"""Each side detects a broken connection independently within this time."""
RETRANSMIT_S = 0.2
"""Initial retransmission delay, which then doubles. As in TCP, later segments wait."""
RETRANSMITS_MAX = 4
STRAY_S = 2.0
"""The maximum delay of a stray message, one that TCP would not deliver."""


class NetworkNode(Protocol):
    """The interface that a node provides to the network."""

    name: str

    @property
    def is_running(self) -> bool:
        """Alive and not paused."""

    @property
    def is_alive(self) -> bool:
        """Whether the process exists, even if paused."""

    def on_open(self, peer: str) -> None:
        """Handle a new connection."""

    def on_close(self, peer: str) -> None:
        """Handle a closed connection."""

    def on_message(self, peer: str, frame: bytes) -> None:
        """Handle a message."""


@dataclass(eq=False)
class Connection:
    """A TCP connection. Each side tracks separately whether it is open."""

    sides: tuple[str, str]
    open_sides: set[str] = field(default_factory=set)
    is_broken: bool = False
    last_arrival_s: dict[str, float] = field(default_factory=dict)
    """The latest arrival time per sender, used to keep messages in order."""
    held: dict[str, list[bytes | None]] = field(default_factory=dict)
    """Messages per sender that a partition or pause holds back. None marks end of stream."""
    received_at_s: dict[str, float] = field(default_factory=dict)
    """When each side last received anything, for its idle timeout."""
    ends: dict[str, NetworkNode] = field(default_factory=dict)
    """The two connected processes."""

    def other(self, side: str) -> str:
        """Return the opposite side."""
        return self.sides[1] if side == self.sides[0] else self.sides[0]


class Network:
    """Connects every pair of nodes, with random delays within the bounds `delay_s`.

    A fraction `stray_ratio` of messages arrives again later, but never across a restart.
    """

    def __init__(
        self, world: World, delay_s: tuple[float, float], stray_ratio: float = 0.0
    ) -> None:
        self.world = world
        self.delay_s = delay_s
        self.stray_ratio = stray_ratio
        self.losses: dict[tuple[str, str], float] = {}
        """The packet loss ratio by (sender, receiver)."""
        self.endpoints: dict[str, NetworkNode] = {}
        """The current process of each node, by name. The simulation fills this in."""
        self.blocked: set[tuple[str, str]] = set()
        """The (sender, receiver) pairs whose messages a partition holds back."""
        self.connections: dict[frozenset[str], Connection] = {}
        """The newest connection of each pair."""
        self._links: dict[tuple[str, str], Connection] = {}
        """By (node, peer), the connection that the node considers open."""

    def start(self, names: list[str]) -> None:
        """Start connecting and monitoring the named nodes."""
        for name in names:
            for other in names:
                # Only one node of each pair dials.
                if name > other:
                    self.world.call_after(self._draw_redial_delay(), self._dial, name, other)
            self.world.call_after(IDLE_CHECK_S, self._close_idle_connections, name)

    def _draw_delay(self) -> float:
        return self.world.rng.uniform(*self.delay_s)

    def _draw_redial_delay(self) -> float:
        return self.world.rng.uniform(0.02, 0.3)

    # Connections.

    def _dial(self, dialler: str, acceptor: str) -> None:
        """Connect the pair if it has no connection and can have one. Repeats for the whole run."""
        self.world.call_after(self._draw_redial_delay(), self._dial, dialler, acceptor)
        if (dialler, acceptor) in self._links or self._is_cut(dialler, acceptor):
            return
        ends = (self.endpoints.get(dialler), self.endpoints.get(acceptor))
        if not all(end is not None and end.is_running for end in ends):
            return
        connection = Connection((dialler, acceptor))
        self.connections[frozenset(connection.sides)] = connection
        self._open(connection, acceptor)
        delay_s = self._draw_delay()
        connection.last_arrival_s[acceptor] = self.world.now + delay_s
        self.world.call_after(delay_s, self._open, connection, dialler)

    def _is_cut(self, first: str, other: str) -> bool:
        return (first, other) in self.blocked or (other, first) in self.blocked

    def _open(self, connection: Connection, side: str) -> None:
        node = self.endpoints.get(side)
        peer = connection.other(side)
        if connection.is_broken or node is None or not node.is_running:
            self._break(connection)
            return
        previous = self._links.get((side, peer))
        if previous is not None:
            self._close(previous, side)
        connection.open_sides.add(side)
        connection.ends[side] = node
        connection.received_at_s[side] = self.world.now
        self._links[side, peer] = connection
        node.on_open(peer)

    def _close(self, connection: Connection, side: str) -> None:
        """Close one side. The peer reads the pending messages, then end of stream."""
        if side not in connection.open_sides:
            return
        peer = connection.other(side)
        connection.open_sides.discard(side)
        if self._links.get((side, peer)) is connection:
            del self._links[side, peer]
            node = self.endpoints.get(side)
            if node is not None and node.is_alive:
                node.on_close(peer)
        self._schedule_arrival(connection, side, None)

    def _break(self, connection: Connection) -> None:
        connection.is_broken = True
        for side in connection.sides:
            self.world.call_after(
                self.world.rng.uniform(0.0, DETECT_BREAK_S), self._detect_break, connection, side
            )

    def _detect_break(self, connection: Connection, side: str) -> None:
        """Let one side detect a broken connection, or queue that until it resumes."""
        node = self.endpoints.get(side)
        if node is not None and node.is_alive and not node.is_running:
            connection.held.setdefault(connection.other(side), []).append(None)
        else:
            self._close(connection, side)

    def sever(self, first: str, other: str) -> None:
        """Break a pair's connection and drop its messages in flight."""
        connection = self.connections.get(frozenset((first, other)))
        if connection is not None:
            self._break(connection)

    def close_connections_of(self, name: str) -> None:
        """Close the connections of a process that has exited."""
        for (side, _), connection in list(self._links.items()):
            if side == name:
                connection.open_sides.discard(name)
                connection.held[connection.other(name)] = []
                del self._links[side, connection.other(name)]
                self._schedule_arrival(connection, name, None)

    def _close_idle_connections(self, name: str) -> None:
        self.world.call_after(IDLE_CHECK_S, self._close_idle_connections, name)
        node = self.endpoints.get(name)
        if node is None or not node.is_running:
            return
        for (side, peer), connection in list(self._links.items()):
            if side != name:
                continue
            sender = self.endpoints.get(peer)
            # Pings are not sent as messages. One counts as received whenever it could have arrived.
            pings = sender is not None and sender.is_running and peer in connection.open_sides
            if pings and (peer, name) not in self.blocked and not connection.is_broken:
                connection.received_at_s[name] = self.world.now
            elif self.world.now - connection.received_at_s[name] > IDLE_TIMEOUT_S:
                self._close(connection, name)

    def deliver_buffered(self, name: str) -> None:
        """Deliver a resumed node's buffered messages before it checks idle timeouts."""
        for (side, peer), connection in list(self._links.items()):
            if side == name:
                connection.received_at_s[name] = self.world.now
                self._deliver_held(connection, peer)

    # Messages.

    def send(self, sender: str, receiver: str, frames: list[bytes]) -> None:
        """Send on the sender's current connection, if any."""
        connection = self._links.get((sender, receiver))
        if connection is not None:
            for frame in frames:
                self._schedule_arrival(connection, sender, frame)

    def _schedule_arrival(self, connection: Connection, sender: str, frame: bytes | None) -> None:
        """Schedule the arrival of a frame, or with None, of the end of the stream."""
        delay_s = self._draw_delay() + self._draw_retransmission_delay(
            sender, connection.other(sender)
        )
        arrival_s = max(self.world.now + delay_s, connection.last_arrival_s.get(sender, 0.0))
        connection.last_arrival_s[sender] = arrival_s
        self.world.call_at(arrival_s, self._arrive, connection, sender, frame)

    def _draw_retransmission_delay(self, sender: str, receiver: str) -> float:
        """Draw the delay that packet loss adds to one message."""
        ratio = self.losses.get((sender, receiver))
        if ratio is None:
            return 0.0
        wait_s, total_s = RETRANSMIT_S, 0.0
        for _ in range(RETRANSMITS_MAX):
            if self.world.rng.random() >= ratio:
                break
            total_s += wait_s
            wait_s *= 2
        return total_s

    def _arrive(self, connection: Connection, sender: str, frame: bytes | None) -> None:
        receiver = connection.other(sender)
        if frame is not None and self.stray_ratio and self.world.rng.random() < self.stray_ratio:
            late_s = self.world.rng.uniform(0.0, STRAY_S)
            self.world.call_after(late_s, self._deliver_stray, connection, sender, frame)
        if connection.is_broken or receiver not in connection.open_sides:
            return
        node = self.endpoints.get(receiver)
        if node is None or not node.is_alive:
            return
        held = connection.held.setdefault(sender, [])
        if held or (sender, receiver) in self.blocked or not node.is_running:
            held.append(frame)
        else:
            self._deliver(connection, sender, frame)

    def _deliver_stray(self, previous: Connection, sender: str, frame: bytes) -> None:
        """Deliver a stray message on the current connection between the same two processes."""
        receiver = previous.other(sender)
        connection = self._links.get((receiver, sender))
        if connection is None or connection.is_broken or receiver not in connection.open_sides:
            return
        are_same_processes = all(
            connection.ends.get(side) is previous.ends.get(side) is self.endpoints.get(side)
            for side in previous.sides
        )
        if are_same_processes and self.endpoints[receiver].is_running:
            self.endpoints[receiver].on_message(sender, frame)

    def _deliver(self, connection: Connection, sender: str, frame: bytes | None) -> None:
        receiver = connection.other(sender)
        if frame is None:
            self._close(connection, receiver)
        else:
            connection.received_at_s[receiver] = self.world.now
            self.endpoints[receiver].on_message(sender, frame)

    def _deliver_held(self, connection: Connection, sender: str) -> None:
        receiver = connection.other(sender)
        node = self.endpoints.get(receiver)
        held = connection.held.get(sender, [])
        if (sender, receiver) in self.blocked or node is None or not node.is_running:
            return
        connection.held[sender] = []
        for frame in held:
            if receiver in connection.open_sides and (frame is None or not connection.is_broken):
                self._deliver(connection, sender, frame)

    # Faults.

    def set_packet_loss(self, sender: str, receiver: str, ratio: float) -> None:
        """Set the fraction of the sender's messages that need retransmission. 0 disables loss."""
        if ratio:
            self.losses[sender, receiver] = ratio
        else:
            self.losses.pop((sender, receiver), None)

    def block(self, sender: str, receiver: str) -> None:
        """Hold back all messages from sender to receiver, as TCP does during a partition."""
        self.blocked.add((sender, receiver))

    def unblock(self, sender: str, receiver: str) -> None:
        """Remove the block and deliver the held messages."""
        self.blocked.discard((sender, receiver))
        connection = self._links.get((receiver, sender))
        if connection is not None:
            self._deliver_held(connection, sender)
