"""What a node does for executors that serve methods: their address, the keys and the digests."""

import pytest

from shard_coordinator.wire.call_tickets import digest_of, ticket_for
from tests.api.client import ApiClient, api_client, namespace_name, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes

pytestmark = pytest.mark.asyncio(loop_scope="session")

PORT = "wss://h1:7000#fingerprint"


async def call_keys(api, ns_path):
    return (await api.get(f"{ns_path}/routing/call-keys")).body["keys"]


async def test_a_namespace_gets_its_own_key_when_an_executor_first_serves(api: ApiClient):
    first, second = await api.create_namespace(), await api.create_namespace()
    assert "ticket_digests" not in (await api.heartbeat(first, "plain")).body
    assert await call_keys(api, first) == []
    for ns_path in (first, second):
        await api.join(ns_path, "e1", "e2", call_address=PORT)
    [one], [other] = await call_keys(api, first), await call_keys(api, second)
    assert one != other
    assert (await api.get(f"{first}/routing/call-keys")).headers["Cache-Control"] == "no-store"


async def test_the_port_for_calls_stands_beside_the_programs_own_address(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", call_address=PORT)
    row = (await api.get(f"{ns_path}/routing")).body["executors"]["e1"]
    assert (row["address"], row["call_address"]) == ("e1:1", PORT)


async def test_an_executor_can_check_its_tickets_but_cannot_make_any(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(ns_path, "e1", call_address=PORT)
    [key] = await call_keys(api, ns_path)
    ticket = ticket_for(key, PORT)
    assert response.body["ticket_digests"] == [digest_of(ticket)]
    assert key.encode() not in response.raw
    assert ticket.encode() not in response.raw
    assert ticket != ticket_for(key, "wss://h1:7000#other")


async def test_no_other_response_and_no_repr_shows_the_key(caplog):
    """It has its own node, because other tests may leave the shared one no room for a backup."""
    caplog.set_level("DEBUG")
    async with running_nodes(*cluster_settings()) as (node,), api_client(node) as api:
        await wait_until_ready(api)
        ns_path = await api.create_namespace()
        await api.join(ns_path, "e1", call_address=PORT)
        await api.look_up_owner(ns_path, "a")
        [key] = await call_keys(api, ns_path)
        parts = ("", "/routing", "/executors", "/executors/e1", "/events", "/export", "/shards/a")
        for path in ("/metrics", "/v1/namespaces", *(ns_path + part for part in parts)):
            async with api.session.get(api.base_url + path) as response:
                assert response.status == 200, path
                assert key.encode() not in await response.read(), path
        pages = [await api.get("/v1/backup")]
        while token := pages[-1].body.get("next_page"):
            pages.append(await api.get(f"/v1/backup?page={token}"))
        assert {page.status for page in pages} == {200}
        backup = b"".join(page.raw for page in pages)
        assert namespace_name(ns_path).encode() in backup
        assert key.encode() not in backup
        assert key not in repr(node.store.state.namespaces[namespace_name(ns_path)].info)
    assert key not in caplog.text


async def test_no_executor_serves_methods_until_every_node_reads_format_10(api, node, monkeypatch):
    ns_path = await api.create_namespace()
    monkeypatch.setattr(type(node.store.consensus), "format_for_all", 9)
    refusal = await api.heartbeat(ns_path, "e1", call_address=PORT)
    assert (refusal.status, "needs format 10" in refusal.body["detail"]) == (409, True)
    await api.join(ns_path, "e1")
    assert await call_keys(api, ns_path) == []
