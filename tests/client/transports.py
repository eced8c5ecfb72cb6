"""Test doubles for the way in which the kit's clients reach a node.

The kit's tests use them to choose the node that a client contacts, and to count its requests. A
*transport* is the object that sends a client's HTTP requests, and a `LocalCluster` is an in-process
coordinator on virtual time.
"""

import random
from collections import Counter
from typing import Any

from shard_coordinator.network.transport import Response
from shard_coordinator.testing import LocalCluster
from tests.ports import free_port


def url_without_server() -> str:
    """Return a loopback URL at which connections are refused."""
    return f"http://127.0.0.1:{free_port()}"


class FirstEndpointRng(random.Random):
    """Makes a client start at its first endpoint, where it would otherwise pick one at random."""

    def randrange(self, *_: Any) -> int:
        return 0


def route_of(url: str) -> str:
    """Return the last segment of the URL's path, such as "heartbeat" or "owner"."""
    return url.partition("?")[0].rpartition("/")[2]


class CountingTransport:
    """A transport to a `LocalCluster` that counts the requests to each route."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._inner = cluster.transport()
        self.requests_by_route: Counter[str] = Counter()

    async def request(self, method: str, url: str, **options: Any) -> Response:
        self.requests_by_route[route_of(url)] += 1
        return await self._inner.request(method, url, **options)

    async def close(self) -> None:
        await self._inner.close()
