"""Opens a web worker's links.

On Linux, a worker also listens on an abstract Unix socket that is named after its key. A caller
tries that first, because it costs less. On both sockets, it sends its executor name and a proof of
its identity. The owner responds with a refusal or nothing, and with its own proof, which takes the
place of the TLS certificate on the Unix socket.
"""

import asyncio
import contextlib
import logging
from typing import Any, Final

from shard_coordinator.errors import Misdirected
from shard_coordinator.link import unix
from shard_coordinator.link.channels import Kind, Link
from shard_coordinator.link.control import Control
from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.peers import LinkClient, LinkRefusedError
from shard_coordinator.link.wire import PROTOCOL, Wire

_log: Final = logging.getLogger("shard_coordinator.asgi")


class PeerClient(LinkClient[Link]):
    """Keeps one link to each worker that this one forwards to."""

    protocols = (PROTOCOL,)
    advice = "check firewalls, and `peer_host` or `advertise_host` of that worker"

    def __init__(self, credentials: Credentials) -> None:
        super().__init__(_log)
        self._credentials: Final = credentials

    async def ask(self, address: str, own_name: str, question: Control, timeout_s: float) -> Any:
        """Send a request that is for the worker itself. Return its response, or None."""
        with contextlib.suppress(Misdirected, TimeoutError):
            async with asyncio.timeout(timeout_s):
                link = await self.link(address, own_name)
                kind, response = await link.ask(question)
                return response if kind is Kind.END else None
        return None

    async def _connect(self, address: str) -> Wire:
        return await unix.connect(address) or await self._dialer.connect(address)

    def _open_link(self, wire: Wire, _address: str) -> Link:
        return wire.open_link()

    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        if wire.has_other_protocol(self.protocols):
            raise ConnectionRefusedError("the worker's kit is too old for this one; upgrade it")
        purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
        wire.write_handshake(name, self._credentials.proof_for(address, purpose))
        refusal, proof = await wire.read_handshake()
        if refusal:
            raise LinkRefusedError(refusal)
        if not self._credentials.accepts(proof, address, Purpose.RESPONSE):
            raise ConnectionRefusedError("another process has the worker's socket")
