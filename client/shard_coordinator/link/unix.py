"""The abstract Unix socket on which a Linux worker accepts the links of its own machine."""

import asyncio
import contextlib
import os
import socket
import struct
import sys
from typing import Final

from shard_coordinator.link.addresses import WorkerAddress
from shard_coordinator.link.wire import Wire

HAS_UNIX_LINKS: Final = sys.platform == "linux"
_UCRED: Final = struct.Struct("iII")  # a process id, a user id and a group id


def socket_name(address: str) -> str:
    """Return the name of a worker's socket, which is derived from its key."""
    return f"\0shard-coordinator-link-{WorkerAddress.parse(address).fingerprint.hex()}"


async def connect(address: str) -> Wire | None:
    """Return a connection to the worker's socket, if it runs here as the same user."""
    if not HAS_UNIX_LINKS:
        return None
    with contextlib.suppress(OSError), contextlib.ExitStack() as unless_used:
        connection = unless_used.enter_context(socket.socket(socket.AF_UNIX))
        connection.setblocking(False)
        connection.connect(socket_name(address))
        # Any user can bind such a name, and could pass the handshake on to another machine.
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        _, user_id, _ = _UCRED.unpack(peer)
        if user_id == os.geteuid():
            unless_used.pop_all()
            _, wire = await asyncio.get_running_loop().create_unix_connection(Wire, sock=connection)
            return wire
    return None
