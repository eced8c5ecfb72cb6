"""The fast path keeps the responses of a connection in order, also while one of them has to wait.

The node responds to a heartbeat only after a quorum has confirmed its leadership. The tests write
raw requests, and recognize the responses by their request IDs.

`api` is a client of the real `node` that the tests share. `create_namespace_with_owned_shard`
returns the URL path of a new namespace in which the simulated executor e1 (incarnation `e1-a`, host
h1, address `e1:1`) owns the shard "7". `encode_heartbeat` returns a heartbeat of e1.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.node import Node
from tests.api.client import (
    ApiClient,
    namespace_name,
    ready_node_and_client,
)
from tests.api.namespaces import create_namespace_with_owned_shard
from tests.api.raw_http import (
    encode_get,
    encode_heartbeat,
    raw_connection,
    read_ids_of_ok_responses,
    via_ordinary_path,
)
from tests.waiting import PATIENCE_S, until

pytestmark = pytest.mark.asyncio(loop_scope="session")


class DelayedConfirmations:
    """Withholds the fast path's leadership confirmations until the test delivers them."""

    def __init__(self, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cancelled_count = 0
        self._pending: list[Callable[[], None]] = []
        self._when_confirmed = node.consensus.when_confirmed
        monkeypatch.setattr(node.consensus, "when_confirmed", self._when_confirmed_delayed)

    async def wait_until_pending(self) -> None:
        await until(lambda: self._pending)

    async def deliver_one(self) -> None:
        await self.wait_until_pending()
        self._pending.pop(0)()

    def _when_confirmed_delayed(self, callback: Any, **options: float) -> Any:
        if "timeout_s" in options:  # only the ordinary path passes a timeout
            return self._when_confirmed(callback, **options)

        def withhold(result: object) -> None:
            self._pending.append(partial(callback, result))

        confirmation = self._when_confirmed(withhold)

        def count_and_cancel() -> None:
            self.cancelled_count += 1
            confirmation.forget()

        # The node cancels a confirmation by calling its `forget`.
        return SimpleNamespace(forget=count_and_cancel)


async def test_pipelined_responses_keep_their_order(api: ApiClient, node: Node):
    ns_path = await create_namespace_with_owned_shard(api)
    fast_url, ordinary_url = (
        f"{ns_path}/shards/7/owner",
        via_ordinary_path(f"{ns_path}/shards/7/owner"),
    )
    async with raw_connection(node) as (reader, writer):
        # Four requests in one write.
        writer.write(
            encode_heartbeat(ns_path, sequence=2, request_id="a")
            + encode_get(fast_url, request_id="b")
            + encode_get(ordinary_url, request_id="c")
            + encode_heartbeat(ns_path, sequence=3, request_id="d")
        )
        assert await read_ids_of_ok_responses(reader, count=4) == ["a", "b", "c", "d"]

        # Three separate writes. The node gets to run before the last one.
        writer.write(encode_heartbeat(ns_path, sequence=4, request_id="e"))
        writer.write(encode_get(ordinary_url, request_id="f"))
        await asyncio.sleep(0)
        writer.write(encode_get(fast_url, request_id="g"))
        assert await read_ids_of_ok_responses(reader, count=3) == ["e", "f", "g"]

        # Two requests whose headers and bodies arrive in pieces.
        content = encode_heartbeat(ns_path, sequence=5, request_id="h") + encode_get(
            fast_url, request_id="i"
        )
        for at in range(0, len(content), 50):
            writer.write(content[at : at + 50])
            await asyncio.sleep(0)
        assert await read_ids_of_ok_responses(reader, count=2) == ["h", "i"]


async def test_request_with_a_cached_header_falls_back_with_its_own_body(
    api: ApiClient, node: Node
):
    """A header that repeats on a connection is not parsed again, but each body must be read.

    Each round sends two heartbeats with a new address. The first matches the header cached in the
    previous round, but its new address needs a commit, so it falls back to the ordinary path. The
    second changes nothing, stays on the fast path and leaves its header in the cache.
    """
    ns_path = await create_namespace_with_owned_shard(api)
    async with raw_connection(node) as (reader, writer):
        for number in range(40):  # more than aiohttp's limit of queued requests
            address = f"e:{number:02}"
            for sequence in (2 * number + 2, 2 * number + 3):
                writer.write(
                    encode_heartbeat(ns_path, sequence=sequence, request_id="same", address=address)
                )
                assert await read_ids_of_ok_responses(reader, count=1) == ["same"]
            assert (await api.get(f"{ns_path}/executors/e1")).body["address"] == address


async def test_request_behind_a_pending_one_waits_its_turn(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_namespace_with_owned_shard(api)
    confirmations = DelayedConfirmations(node, monkeypatch)
    async with raw_connection(node) as (reader, writer):
        writer.write(encode_heartbeat(ns_path, sequence=2, request_id="a"))
        await confirmations.wait_until_pending()
        writer.write(encode_get(f"{ns_path}/shards/7/owner", request_id="b"))
        await writer.drain()
        await asyncio.sleep(0.05)  # time for "b" to overtake "a", which it must not
        await confirmations.deliver_one()
        assert await read_ids_of_ok_responses(reader, count=2) == ["a", "b"]


async def test_lease_is_not_renewed_before_leadership_is_confirmed(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_namespace_with_owned_shard(api)
    _, soft_state = node.app[APP_CONTEXT].leader.view(namespace_name(ns_path))
    confirmations = DelayedConfirmations(node, monkeypatch)
    # A heartbeat's sequence number is recorded when it renews the lease.
    sequences = dict(soft_state.reports.sequences)
    async with raw_connection(node) as (reader, writer):
        writer.write(encode_heartbeat(ns_path, sequence=2, request_id="a"))
        await confirmations.wait_until_pending()
        assert dict(soft_state.reports.sequences) == sequences
        await confirmations.deliver_one()
        assert await read_ids_of_ok_responses(reader, count=1) == ["a"]
    assert soft_state.reports.sequences["e1", "e1-a"] == 2


async def test_disconnect_cancels_the_pending_confirmation(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_namespace_with_owned_shard(api)
    confirmations = DelayedConfirmations(node, monkeypatch)
    async with raw_connection(node) as (_, writer):
        writer.write(encode_heartbeat(ns_path, sequence=2, request_id="a"))
        await confirmations.wait_until_pending()
    await until(lambda: confirmations.cancelled_count == 1)
    await confirmations.deliver_one()  # a late confirmation must not raise


@pytest.mark.parametrize("address", ["e1:1", "e2:1"], ids=["same address", "new address to commit"])
async def test_a_stopping_listener_waits_for_a_pending_response(
    monkeypatch: pytest.MonkeyPatch, address: str
):
    """Only the listener stops, so the node still leads and can accept the heartbeat."""
    limits = "[limits]\nshutdown_timeout_s = 60"  # longer than the test waits for anything
    async with ready_node_and_client(extra_toml=limits) as (node, api):
        ns_path = await create_namespace_with_owned_shard(api)
        confirmations = DelayedConfirmations(node, monkeypatch)
        async with raw_connection(node) as (reader, writer):
            # The connection is a reused one, like that of a running executor.
            writer.write(encode_get(f"{ns_path}/shards/7/owner", request_id="first"))
            assert await read_ids_of_ok_responses(reader, count=1) == ["first"]

            writer.write(encode_heartbeat(ns_path, sequence=2, request_id="a", address=address))
            await confirmations.wait_until_pending()
            stopping = asyncio.create_task(node._listener.stop())
            await asyncio.sleep(0.05)  # time to stop, if the listener did not wait
            assert not stopping.done()
            await confirmations.deliver_one()
            assert await read_ids_of_ok_responses(reader, count=1) == ["a"]
            await asyncio.wait_for(stopping, PATIENCE_S)


async def test_pending_heartbeat_gets_503_when_the_node_stops(
    monkeypatch: pytest.MonkeyPatch,
):
    """A node stops leading before it stops its listener, so it can no longer renew the lease."""
    limits = "[limits]\nshutdown_timeout_s = 60"
    async with ready_node_and_client(extra_toml=limits) as (node, api):
        ns_path = await create_namespace_with_owned_shard(api)
        confirmations = DelayedConfirmations(node, monkeypatch)
        async with raw_connection(node) as (reader, writer):
            # The connection is a reused one, like that of a running executor.
            writer.write(encode_get(f"{ns_path}/shards/7/owner", request_id="first"))
            assert await read_ids_of_ok_responses(reader, count=1) == ["first"]

            # The incomplete heartbeat "b" must get no response.
            writer.write(
                encode_heartbeat(ns_path, sequence=2, request_id="a")
                + encode_heartbeat(ns_path, sequence=3, request_id="b")[:20]
            )
            await confirmations.wait_until_pending()
            stopping = asyncio.create_task(node.stop())
            await asyncio.sleep(0.05)  # lets the node stop leading
            await confirmations.deliver_one()
            response = await asyncio.wait_for(reader.read(), PATIENCE_S)
            assert response.startswith(b"HTTP/1.1 503 ")
            assert response.count(b"HTTP/1.1") == 1
            await asyncio.wait_for(stopping, PATIENCE_S)
