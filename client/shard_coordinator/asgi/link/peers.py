"""Opens a web worker's links.

The caller sends its executor name and a proof of its identity. The owner responds with a refusal or
nothing, and with its own proof, which takes the place of the TLS certificate on the Unix socket.
"""

from typing import Final

from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.peers import LinkClient
from shard_coordinator.link.wire import Wire


class PeerClient(LinkClient):
    """Keeps one link to each worker that this one forwards to."""

    def __init__(self, credentials: Credentials) -> None:
        super().__init__()
        self._credentials: Final = credentials

    async def _shake_hands(self, wire: Wire, address: str, name: str) -> None:
        if wire.has_other_protocol:
            raise ConnectionRefusedError("the worker's kit is too old for this one; upgrade it")
        purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
        wire.write_handshake(name, self._credentials.proof_for(address, purpose))
        refusal, proof = await wire.read_handshake()
        if refusal or not self._credentials.accepts(proof, address, Purpose.RESPONSE):
            raise ConnectionRefusedError(refusal or "another process has the worker's socket")
