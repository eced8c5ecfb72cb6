"""Handlers that the proxy uses instead of forwarding."""

import asyncio
from dataclasses import replace
from typing import Final

import orjson

from coordinator.conformance.messages import Delivery, Request, Response
from coordinator.conformance.node import FIRST_REVISION, Json
from coordinator.conformance.proxy import Handler, Proxy
from shard_coordinator.wire.protocol import Cursor

LOW_REVISION: Final = FIRST_REVISION - 1
_OTHER_CLUSTER: Final = "0" * 32
_PACE_S: Final = 0.3
"""Keeps an executor that retries at once from using a whole core."""
CLOSED_CONNECTION: Final = Response(502, delivery=Delivery.CLOSED_CONNECTION)


async def silence(_: Request) -> Response:
    """Neither forward the request nor respond."""
    never: asyncio.Future[Response] = asyncio.Future()
    return await never


async def close_connection(_: Request) -> Response:
    """Fail the request soon, without forwarding it.

    With `silence`, an executor that checks no deadline while it waits would fail too. That breaks
    rule 4, so the scenarios of rule 1 use this handler.
    """
    await asyncio.sleep(_PACE_S)
    return CLOSED_CONNECTION


def losing_responses(proxy: Proxy) -> Handler:
    """Forward the requests, but do not respond."""

    async def lose(request: Request) -> Response:
        await proxy.forward(request)
        return await silence(request)

    return lose


def cluster_id(fields: Json) -> str:
    """Return the cluster ID in a response's cursor."""
    return Cursor.parse(fields["cursor"]).cluster_id


def like_a_node(fields: Json, status: int = 200, **headers: str) -> Response:
    """Make up a response that an executor cannot tell from a node's."""
    if "cursor" in fields:
        headers["X-Cluster-Id"] = cluster_id(fields)
    return Response(status, orjson.dumps(fields), {"Content-Type": "application/json", **headers})


def error(status: int, reason: str, **headers: str) -> Response:
    """Make up a node's error."""
    fields = {"status": status, "reason": reason, "detail": "made up by the conformance check"}
    return like_a_node(fields, status, **headers)


def with_low_revision(fields: Json) -> Json:
    """Give a response a revision below all real ones, which is higher if compared as text."""
    return fields | {"cursor": str(Cursor(cluster_id(fields), LOW_REVISION))}


def of_other_cluster(fields: Json) -> Json:
    """Give a response the ID of another cluster, and a revision above all real ones."""
    return fields | {"cursor": str(Cursor(_OTHER_CLUSTER, 99_999))}


def changing_cluster(proxy: Proxy) -> Handler:
    """Forward heartbeats, and put the ID of another cluster into each renewal."""

    async def change(request: Request) -> Response:
        response = await proxy.forward(request)
        if response.status != 200:
            return response
        return replace(like_a_node(of_other_cluster(response.fields)), is_from_node=True)

    return change


class Repeating:
    """Sends the given responses in turn, without forwarding."""

    def __init__(self, *responses: Response) -> None:
        self.count = 0
        """How many have been sent."""
        self._responses = responses

    async def __call__(self, _: Request) -> Response:
        """Return the next response."""
        if self.count:
            await asyncio.sleep(_PACE_S)
        self.count += 1
        return self._responses[(self.count - 1) % len(self._responses)]
