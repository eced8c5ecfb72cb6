"""Loopback ports that stay free between being chosen and being bound by a server.

A port from `bind(0)` can go to any new connection during that gap, or while a node restarts.
Each process therefore takes its ports from a block of its own, below the ephemeral range.
"""

import functools
import itertools
import socket
from collections.abc import Iterator
from typing import Final

BLOCK_SIZE: Final = 200
BLOCKS: Final = range(12_000, 32_000, BLOCK_SIZE)


def free_port() -> int:
    """Return the next unused port of this process's block."""
    for port in itertools.islice(_own_block(), BLOCK_SIZE):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as servers do
            if _binds(probe, port):
                return port
    raise RuntimeError("every port of this process's block is in use")


def free_ports(count: int) -> list[int]:
    """Return the next `count` unused ports."""
    return [free_port() for _ in range(count)]


@functools.cache
def _own_block() -> Iterator[int]:
    """Claim a block by keeping its first port bound until this process exits."""
    for first in BLOCKS:
        with socket.socket() as claim:
            if _binds(claim, first):
                claim.detach()
                return itertools.cycle(range(first + 1, first + BLOCK_SIZE))
    raise RuntimeError(f"no free block of ports from {BLOCKS.start} to {BLOCKS.stop}")


def _binds(probe: socket.socket, port: int) -> bool:
    try:
        probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True
