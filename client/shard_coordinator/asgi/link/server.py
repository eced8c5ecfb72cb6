"""A web worker's private port. `peers` describes the handshake."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.asgi.link.members import Members
from shard_coordinator.link.channels import Channel, Kind, Link
from shard_coordinator.link.health import PeerHealth
from shard_coordinator.link.identity import Credentials, Purpose
from shard_coordinator.link.server import LinkServer
from shard_coordinator.link.wire import PROTOCOL, Wire
from shard_coordinator.routing.router import Router


class PeerServer(LinkServer):
    """Accepts links from the workers that are, or recently were, registered in the namespace."""

    protocols = (PROTOCOL,)
    has_unix_socket = True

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
        self._requests: Final[set[asyncio.Task[None]]] = set()

    async def _check_caller(self, wire: Wire, name: str, proof: str) -> tuple[str, str]:
        purpose = Purpose.TLS_CALL if wire.tls else Purpose.UNIX_CALL
        caller = await self._members.find(
            name, lambda address: self._credentials.accepts(proof, address, purpose)
        )
        if caller is None:
            return "", "not a registered worker of this namespace"
        return self._credentials.proof_for(caller, Purpose.RESPONSE), ""

    async def _end_requests(self) -> None:
        await asyncio.sleep(0)  # a task that is cancelled before it starts would reject nothing
        await cancel_tasks(self._requests)

    def _open_link(self, wire: Wire, _proof: str) -> Link:
        return wire.open_link(self._open)

    def _open(self, channel: Channel, request: object) -> None:
        if self._is_closing:
            channel.close(Kind.REJECT, "the worker is exiting")
            return
        task = self._loop.create_task(self._serve(channel, request))
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)
