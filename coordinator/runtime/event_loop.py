"""The event loop of a node, whose DNS lookups do not delay its exit.

A lookup cannot be cancelled, and both uvloop and asyncio wait for their threads at the exit. The
lookup of a stopped peer can outlast a container's stop timeout, and the node is then killed.
"""

import asyncio
import socket
import threading
from concurrent.futures import Future
from typing import Any

import uvloop


class NodeLoop(uvloop.Loop):
    """Runs each lookup in a daemon thread. Callers start one lookup at a time for each host."""

    async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
        """Return the result of `socket.getaddrinfo`."""
        result = Future[Any]()
        result.set_running_or_notify_cancel()

        def look_up() -> None:
            try:
                result.set_result(socket.getaddrinfo(*arguments, **options))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                result.set_exception(error)

        try:
            threading.Thread(target=look_up, name="dns", daemon=True).start()
        except RuntimeError as error:
            raise OSError(f"no thread for the lookup: {error}") from error
        return await asyncio.wrap_future(result)
