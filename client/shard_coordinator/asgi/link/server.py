"""A web worker's private port. `peers` describes the handshake."""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from shard_coordinator.asgi.link.members import Members
from shard_coordinator.link.channels import Channel, Kind
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.server import LinkServer
from shard_coordinator.link.wire import Wire
from shard_coordinator.routing.router import Router


class PeerServer(LinkServer):
    """Accepts links from the workers that are, or recently were, registered in the namespace."""

    def __init__(
        self,
        credentials: Credentials,
        router: Router,
        health: PeerHealth,
        serve: Callable[[Channel, Any], Coroutine[Any, Any, None]],
    ) -> None:
        super().__init__(health)
        self._credentials = credentials
        self._members: Final = Members(router)
        self._serve: Final = serve

    async def _check_caller(self, wire: Wire, name: str, proof: str) -> tuple[str, str]:
        purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
        caller = await self._members.find(
            name, lambda address: self._credentials.accepts(proof, address, purpose)
        )
        if caller is None:
            return "", "not a registered worker of this namespace"
        return self._credentials.proof_for(caller, Purpose.RESPONSE), ""

    def _open(self, channel: Channel, request: object) -> None:
        if self._is_closing:
            channel.close(Kind.REJECT, "the worker is exiting")
            return
        task = self._loop.create_task(self._serve(channel, request))
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)
