"""A user-space switch that delays and drops frames, for kernels without netem.

`network.py` runs it between the nodes' Linux network namespaces, so that system tests can simulate
a slow or lossy network. netem is the kernel's own way to do that.

Run `python delaying_switch.py OUTSIDE PORT ...` with network interface names. Each line of stdin is
a JSON object with `delay_s`, `jitter_s` and `loss`. Frames to or from OUTSIDE are forwarded
immediately. Exits when stdin closes. Uses only the standard library.
"""

import contextlib
import heapq
import json
import random
import select
import socket
import sys
import time

# Linux's constants for packet sockets; see packet(7).
ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_VNET_HDR = 15
"""Preserves each frame's checksum and segmentation offload metadata."""
PACKET_IGNORE_OUTGOING = 23
HEADER_BYTES = 10
"""struct virtio_net_hdr, before each frame."""
FRAME_BYTES_MAX = 1 << 17
DELAYED_FRAMES_MAX = 20_000
"""Further frames are dropped."""


def open_port(name: str) -> socket.socket:
    """Open a raw socket that receives and sends an interface's frames."""
    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    opened.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    opened.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    opened.bind((name, 0))
    opened.setblocking(False)
    return opened


class Switch:
    """The switch's ports, address table and frame queue."""

    def __init__(self, names: list[str]) -> None:
        self.ports = [open_port(name) for name in names]
        self._outside = self.ports[0]
        self._port_by_mac: dict[bytes, socket.socket] = {}
        self._delayed: list[tuple[float, int, socket.socket, bytes]] = []
        """A heap of the due time, a sequence number, the outgoing port and the frame."""
        self._sequence = 0
        self.delay_s = self.jitter_s = self.loss = 0.0

    def forward(self, ready: list[socket.socket]) -> float | None:
        """Receive new frames and send due ones. Return the seconds until the next is due."""
        for source in ready:
            for _ in range(64):  # bounded, so that other ports are not starved
                try:
                    data = source.recv(FRAME_BYTES_MAX)
                except BlockingIOError:
                    break
                self._route(source, data)
        now = time.monotonic()
        while self._delayed and self._delayed[0][0] <= now:
            _, _, target, data = heapq.heappop(self._delayed)
            _send(target, data)
        return max(0.0, self._delayed[0][0] - now) if self._delayed else None

    def _route(self, source: socket.socket, data: bytes) -> None:
        # An Ethernet frame starts with the destination and source MAC addresses, 6 bytes each.
        target_mac = data[HEADER_BYTES : HEADER_BYTES + 6]
        source_mac = data[HEADER_BYTES + 6 : HEADER_BYTES + 12]
        self._port_by_mac[source_mac] = source
        target_port = self._port_by_mac.get(target_mac)
        # A frame for an unknown or broadcast address goes to every port.
        for port in self.ports if target_port is None else [target_port]:
            if port is source:
                continue
            is_impaired = self.delay_s > 0 or self.loss > 0
            if self._outside in (port, source) or not is_impaired:
                _send(port, data)
            elif random.random() >= self.loss and len(self._delayed) < DELAYED_FRAMES_MAX:
                delay_s = self.delay_s + random.uniform(-self.jitter_s, self.jitter_s)
                self._sequence += 1
                due = time.monotonic() + max(0.0, delay_s)
                heapq.heappush(self._delayed, (due, self._sequence, port, data))


def _send(target: socket.socket, data: bytes) -> None:
    with contextlib.suppress(OSError):  # its buffer is full: the frame is lost
        target.send(data)


def main(names: list[str]) -> None:
    """Forward frames until stdin closes."""
    switch = Switch(names)
    wait_s: float | None = None
    buffer = b""
    while True:
        ready, _, _ = select.select([*switch.ports, sys.stdin.buffer], [], [], wait_s)
        if sys.stdin.buffer in ready:
            ready.remove(sys.stdin.buffer)
            more = sys.stdin.buffer.raw.read(4096)  # type: ignore[attr-defined] # a FileIO
            if not more:
                return
            *lines, buffer = (buffer + more).split(b"\n")
            for line in lines:
                settings = json.loads(line)
                switch.delay_s = settings["delay_s"]
                switch.jitter_s = settings["jitter_s"]
                switch.loss = settings["loss"]
        wait_s = switch.forward(ready)


if __name__ == "__main__":
    main(sys.argv[1:])
