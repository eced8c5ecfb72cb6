"""Dry runs, retries and the format gate of membership changes."""

import contextlib

import aiohttp

from coordinator.config.settings import ApiSettings, NodeSettings, Settings, StorageSettings
from coordinator.node import Node
from tests.ports import free_port
from tests.waiting import until


def address():
    return f"127.0.0.1:{free_port()}"


@contextlib.asynccontextmanager
async def cluster(folder, size):
    """Yield the leader, its followers, and a function that calls a membership route."""
    peers = {f"n{number}": address() for number in range(size)}
    nodes = [
        Node(
            Settings(
                node=NodeSettings(name=name, peers=peers),
                api=ApiSettings(bind=address()),
                storage=StorageSettings(dir=str(folder / name)),
            )
        )
        for name in peers
    ]
    async with contextlib.AsyncExitStack() as stack, aiohttp.ClientSession() as session:
        for node in nodes:
            await node.start()
            stack.push_async_callback(node.stop)
        await until(lambda: all(node.store.state.cluster_id for node in nodes))
        (leader,) = await until(lambda: [node for node in nodes if node.leader.is_leading])

        async def call(method, path="", **options):
            url = f"{leader.settings.api_url}/v1/cluster/members{path}"
            async with session.request(method, url, **options) as response:
                return response.status, await response.text()

        yield leader, [node for node in nodes if node is not leader], call


async def test_a_dry_run_and_a_late_retry_change_nothing(tmp_path):
    async with cluster(tmp_path, 1) as (leader, _, call):
        member = {"node": "new", "raft": address(), "api": f"http://{address()}"}
        keyed = {"json": member, "headers": {"Idempotency-Key": "add"}}
        assert (await call("POST", "?dry_run=true", json=member))[0] == 200
        assert (leader.consensus.membership.version, leader.store.state.format) == (0, 1)
        assert '"role":"learner"' in (await call("POST", **keyed))[1]
        assert leader.store.state.format == 2
        assert "n0 is the only voter" in (await call("DELETE", "/n0"))[1]
        for _ in range(2):
            assert (await call("DELETE", "/new", headers={"Idempotency-Key": "remove"}))[0] == 204
        assert "new is not a member" in (await call("DELETE", "/new"))[1]
        assert (await call("POST", **keyed))[0] == 200
        assert list(leader.consensus.membership.addresses) == ["n0"]


async def test_two_destroyed_nodes_of_five_are_removed_in_format_1(tmp_path):
    async with cluster(tmp_path, 5) as (leader, (*destroyed, up, _), call):
        for node in destroyed:
            await node.consensus.stop()
        await until(lambda: sum(peer.connected for peer in leader.consensus.status().peers) == 2)
        status, text = await call("DELETE", f"/{up.settings.node.name}")
        assert (status, leader.store.state.format) == (409, 1)
        assert "there would be no quorum" in text
        for node in destroyed:
            assert (await call("DELETE", f"/{node.settings.node.name}"))[0] == 204
        assert len(leader.consensus.membership.voters) == 3
