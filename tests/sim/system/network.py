"""In-memory TCP between machines: bytes stay in order and are lost only on disconnect.

The nodes, executors and routers of the system simulation use this in place of sockets, so that it
can inject network faults. `World` is the queue of events in virtual time. A `Process` is one run of
a program on a `Machine`. `process.receive(call, ...)` runs the call in that process, or defers it
while the process is paused; `is_io` marks a socket event.

The network simulates delays and the detection of disconnects. Like a kernel, it accepts connections
and data for a paused process.
"""

import asyncio
import errno
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Self

from tests.sim.network import RETRANSMIT_S, RETRANSMITS_MAX
from tests.sim.system.loop import Machine, Process
from tests.sim.world import World

SYN_RETRY_S: Final = 0.3
"""The SYN retry interval during a partition. The caller is responsible for timing out."""
RESET: Final = "reset"
END: Final = "end"
"""A connection carries *items*: bytes, END for an orderly close, or RESET for an abort."""


class _Listener(asyncio.AbstractServer):
    """A bound address."""

    sockets: tuple[Any, ...] = ()

    def __init__(
        self,
        network: SimNetwork,
        address: tuple[str, int],
        process: Process,
        on_connection: Callable[[ConnectionEnd], None],
    ) -> None:
        self._network = network
        self._address = address
        self.process = process
        self.on_connection = on_connection

    def close(self) -> None:
        if self._network.listening.get(self._address) is self:
            del self._network.listening[self._address]

    async def start_serving(self) -> None:
        """Do nothing: the server accepts connections from its creation."""

    async def wait_closed(self) -> None:
        pass


class ConnectionEnd(asyncio.Transport):
    """One endpoint of a connection."""

    def __init__(self, network: SimNetwork, process: Process, peer: Machine) -> None:
        super().__init__()
        self._network = network
        self.process = process
        self.peer_machine = peer
        self.address: tuple[str, int] | None = None
        """The listening address, on the accepting side."""
        self.other: ConnectionEnd
        """The opposite endpoint, which the network sets when it connects the two."""
        self.protocol: asyncio.Protocol | None = None
        self.is_closed = False
        """Whether this side closed the connection or saw it close."""
        self.is_broken = False
        """Whether data sent by this side is dropped."""
        self.last_arrival_s = 0.0
        """When the last item sent from this side arrives. Later items must not overtake it."""
        self.held_back: deque[Any] = deque()
        """Outgoing data held back by a partition."""
        self._unread: list[Any] = []
        """Data received before a protocol was attached, or while reading was paused."""
        self._is_reading = True

    # The interface of an accepted socket.

    def send(self, data: bytes) -> None:
        """Send data before a protocol is attached."""
        self.write(data)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Attach the process's protocol."""
        self.protocol = protocol  # type: ignore[assignment]
        protocol.connection_made(self)
        self._deliver_unread()

    def _deliver_unread(self) -> None:
        unread, self._unread = self._unread, []
        for item in unread:
            self.handle_item(item)

    # Incoming data.

    def handle_item(self, item: Any) -> None:
        """Handle data or end of stream in the receiving process."""
        if self.is_closed:
            return
        if self.protocol is None or (not self._is_reading and item is not RESET):
            self._unread.append(item)
        elif isinstance(item, bytes):
            self.protocol.data_received(item)
        elif item is END:
            self.protocol.eof_received()
            if not self.is_closed:
                self.is_closed = True
                self._network.send_item(self, END)
                self.protocol.connection_lost(None)
        else:
            self.is_closed = True
            self.protocol.connection_lost(ConnectionResetError("the connection was reset"))

    # The transport interface.

    def write(self, data: Any) -> None:
        if not self.is_closed and data:
            self._network.send_item(self, bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def _close_with(self, item: str) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._network.send_item(self, item)
            if self.protocol is not None:
                self.process.loop.call_soon(self.protocol.connection_lost, None)

    def close(self) -> None:
        self._close_with(END)

    def abort(self) -> None:
        self._close_with(RESET)

    def is_closing(self) -> bool:
        return self.is_closed

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        # Clients have no ports here, so the 1 is a dummy.
        return (self.peer_machine.name, 1) if name == "peername" else default

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol  # type: ignore[assignment]

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self.protocol is not None
        return self.protocol

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.process.loop.call_soon(self._deliver_unread)

    def is_reading(self) -> bool:
        return self._is_reading

    def get_write_buffer_size(self) -> int:
        return sum(len(item) for item in self.held_back if isinstance(item, bytes))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


class SimNetwork:
    """All connections. A direction between two machines can be cut, lossy or slow."""

    def __init__(self, world: World, delay_s: tuple[float, float]) -> None:
        self.world = world
        self.delay_s = delay_s
        self.hosts: dict[str, Machine] = {}
        """Address -> machine."""
        self.blocked: dict[tuple[str, str], int] = {}
        """(from, to) -> the number of active blocks."""
        self.losses: dict[tuple[str, str], float] = {}
        """(from, to) -> the packet loss ratio."""
        self.slow: dict[tuple[str, str], float] = {}
        """(from, to) -> the longest additional delay."""
        self.congested: dict[tuple[str, str], float] = {}
        """(from, to) -> a constant additional delay, as in a full queue."""
        self.breaking: set[tuple[str, str]] = set()
        """(from, to) pairs on which sending loses the data and breaks the connection."""
        self.closed_ports: set[tuple[str, int]] = set()
        """Addresses to which a firewall drops connection attempts."""
        self.listening: dict[tuple[str, int], _Listener] = {}
        self._ends: dict[Process, dict[ConnectionEnd, None]] = {}
        """The open connections of each process, as a set whose order is deterministic."""

    # The interface used by event loops.

    def listen(
        self, process: Process, host: str, port: int, on_connection: Callable[[Any], None]
    ) -> asyncio.AbstractServer:
        """Accept connections and pass each endpoint to the callback."""
        if (host, port) in self.listening:
            raise OSError(errno.EADDRINUSE, "address already in use")
        server = _Listener(self, (host, port), process, on_connection)
        self.listening[host, port] = server
        process.on_exit.append(server.close)
        return server

    def dial(self, process: Process, host: str, port: int) -> asyncio.Future[Any]:
        """Connect or fail with ConnectionRefusedError. Stays pending during a partition."""
        future: asyncio.Future[Any] = process.loop.create_future()
        self._send_syn(process, (host, port), future)
        return future

    def _send_syn(
        self, process: Process, address: tuple[str, int], future: asyncio.Future[Any]
    ) -> None:
        if future.done() or not process.is_alive:
            return
        source, target = process.machine.name, self.hosts[address[0]].name
        is_cut = (source, target) in self.blocked or (target, source) in self.blocked
        if is_cut or address in self.closed_ports:
            self.world.call_after(SYN_RETRY_S, self._send_syn, process, address, future)
        else:
            self.world.call_after(
                self._transit_s(source, target), self._on_syn, process, address, future
            )

    def _on_syn(
        self, process: Process, address: tuple[str, int], future: asyncio.Future[Any]
    ) -> None:
        machine = self.hosts[address[0]]
        back_s = self._transit_s(machine.name, process.machine.name)
        listener = self.listening.get(address)
        if listener is None:
            error = ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
            self.world.call_after(back_s, process.receive, _complete_dial, future, None, error)
            return
        local, remote = (
            ConnectionEnd(self, process, machine),
            ConnectionEnd(self, listener.process, process.machine),
        )
        local.other, remote.other = remote, local
        remote.address = address
        for end in (local, remote):
            if end.process not in self._ends:
                self._ends[end.process] = {}
                end.process.on_exit.append(lambda gone=end.process: self._process_gone(gone))
            self._ends[end.process][end] = None
        # Nothing that the server sends may arrive before the client knows that it is connected.
        remote.last_arrival_s = self.world.now + back_s
        listener.process.receive(listener.on_connection, remote, is_io=True)
        self.world.call_at(remote.last_arrival_s, self._connected, local, future)

    def _connected(self, end: ConnectionEnd, future: asyncio.Future[Any]) -> None:
        if future.done():  # the caller has given up
            end.is_closed = True
            self.send_item(end, RESET)
        else:
            end.process.receive(_complete_dial, future, end, None, is_io=True)

    # Data in flight.

    def _transit_s(self, source: str, target: str) -> float:
        rng = self.world.rng
        delay_s = rng.uniform(*self.delay_s) + self.congested.get((source, target), 0.0)
        if (slow_s := self.slow.get((source, target))) is not None:
            delay_s += rng.uniform(0.0, slow_s)
        if (ratio := self.losses.get((source, target))) is not None:
            wait_s = RETRANSMIT_S
            for _ in range(RETRANSMITS_MAX):
                if rng.random() >= ratio:
                    break
                delay_s += wait_s
                wait_s *= 2
        return delay_s

    def send_item(self, end: ConnectionEnd, item: Any) -> None:
        """Send an item after everything that this side sent earlier."""
        if end.is_broken:
            return
        source, target = end.process.machine.name, end.peer_machine.name
        end.last_arrival_s = max(
            self.world.now + self._transit_s(source, target), end.last_arrival_s
        )
        self.world.call_at(end.last_arrival_s, self._arrive, end, item)

    def _arrive(self, end: ConnectionEnd, item: Any) -> None:
        source, target = end.process.machine.name, end.peer_machine.name
        if end.is_broken:
            return
        if end.held_back or (source, target) in self.blocked:
            end.held_back.append(item)
        elif (source, target) in self.breaking and isinstance(item, bytes):
            self.sever(end)
        else:
            self._deliver(end.other, item)

    def _deliver(self, end: ConnectionEnd, item: Any) -> None:
        if item in (RESET, END):
            self._ends.get(end.process, {}).pop(end, None)
        if not end.process.is_alive or (end.is_closed and item not in (RESET, END)):
            # The kernel resets a dead process's connections. A powered-off machine does so when it
            # restarts.
            if isinstance(item, bytes) and not end.other.is_closed:
                self.world.call_after(
                    self._transit_s(end.process.machine.name, end.peer_machine.name),
                    end.other.process.receive,
                    end.other.handle_item,
                    RESET,
                )
            return
        end.process.receive(end.handle_item, item, is_io=True)

    def sever(self, end: ConnectionEnd) -> None:
        """Break a connection and drop its data in flight. Both sides detect this soon."""
        for side in (end, end.other):
            side.is_broken = True
            side.held_back.clear()
            self._ends.get(side.process, {}).pop(side, None)
            self.world.call_after(
                self.world.rng.uniform(0.0, 0.05), side.process.receive, side.handle_item, RESET
            )

    def sever_between(self, first: str, other: str) -> None:
        """Break all connections between two machines."""
        for ends in list(self._ends.values()):
            for end in list(ends):
                if {end.process.machine.name, end.peer_machine.name} == {first, other}:
                    self.sever(end)

    def _process_gone(self, process: Process) -> None:
        for end in self._ends.pop(process, {}):
            if not end.is_closed:
                end.is_closed = True
                self.send_item(end, RESET)

    # Faults.

    def close_port(self, address: tuple[str, int]) -> None:
        """Break the connections to one port, and drop attempts to make new ones."""
        self.closed_ports.add(address)
        for end in [end for ends in self._ends.values() for end in ends if end.address == address]:
            self.sever(end)

    def block(self, source: str, target: str) -> None:
        """Hold back all data from one machine to the other, as TCP does during a partition."""
        self.blocked[source, target] = self.blocked.get((source, target), 0) + 1

    def unblock(self, source: str, target: str) -> None:
        """Remove one block. Removing the last one delivers the held data."""
        cuts = self.blocked.pop((source, target), 0)
        if cuts > 1:
            self.blocked[source, target] = cuts - 1
            return
        for ends in list(self._ends.values()):
            for end in list(ends):
                for side in (end, end.other):
                    if (side.process.machine.name, side.peer_machine.name) == (source, target):
                        self._deliver_held_back(side)

    def _deliver_held_back(self, end: ConnectionEnd) -> None:
        while end.held_back and not end.is_broken:
            self._deliver(end.other, end.held_back.popleft())

    def heal(self) -> None:
        """Clear all network faults."""
        for source, target in list(self.blocked):
            self.blocked[source, target] = 1
            self.unblock(source, target)
        self.losses.clear()
        self.slow.clear()
        self.congested.clear()
        self.breaking.clear()
        self.closed_ports.clear()


def _complete_dial(
    future: asyncio.Future[Any], end: ConnectionEnd | None, error: Exception | None
) -> None:
    if future.done():
        if end is not None:
            end.abort()
    elif error is not None:
        future.set_exception(error)
    else:
        future.set_result(end)
