"""A worker's link to the nodes, which an incident can cut or delay."""

import asyncio
from collections.abc import Mapping
from typing import Final

from shard_coordinator.network.transport import Response, Transport, TransportFailed
from tests.fleet.process import SwitchableTransport


class Link(SwitchableTransport):
    def __init__(self, inner: Transport) -> None:
        super().__init__(inner)
        self.is_cut = False
        """A request or response that meets a cut link is lost, and the request times out."""
        self.is_loop_running: Final = asyncio.Event()
        """While this is clear, requests and responses wait."""
        self.is_loop_running.set()

    async def request(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
    ) -> Response:
        await self.is_loop_running.wait()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        if not self.is_cut:
            response = await super().request(
                method, url, headers=headers, body=body, timeout_s=timeout_s
            )
            await self.is_loop_running.wait()
            if not self.is_cut:
                return response
        await asyncio.sleep(deadline - loop.time())
        raise TransportFailed("the link is cut", was_sent=True, has_timed_out=True)
