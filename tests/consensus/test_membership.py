"""Members change over real links with mutual TLS."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from coordinator.consensus import ConsensusError
from tests.consensus.certs import files_of, make_certs
from tests.consensus.cluster import Cluster
from tests.ports import free_port
from tests.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command"),
]


class Growing(Cluster):
    def __init__(self, folder):
        super().__init__(1)
        self.folder = folder

    def config(self, name):
        return replace(
            super().config(name),
            peers=dict(self.addresses),
            certificates=files_of(self.folder / "certs", name),
            storage_dir=str(self.folder / name),
        )

    async def add(self, name):
        self.addresses[name] = f"127.0.0.1:{free_port()}"
        leader = await self.elected()
        await leader.change_members(leader.plan_add(name, self.addresses[name]))
        await leader.confirm_leadership()
        node = await self.boot(name)
        await until(lambda: node.status().role == "follower")
        await (await self.elected()).propose(name.encode())


@pytest.fixture
async def grown(tmp_path):
    make_certs(tmp_path / "certs", "n1", "n2", "n3")
    made = Growing(tmp_path)
    try:
        await made.boot("n1")
        await made.add("n2")
        await made.add("n3")
        yield made
    finally:
        for name in list(made.nodes):
            await made.kill(name)


async def test_a_grown_cluster_restarts_at_edited_addresses_without_its_founder(grown):
    for name in list(grown.nodes):
        await grown.kill(name)
        grown.addresses[name] = f"127.0.0.1:{free_port()}"
    await grown.boot("n2")
    await grown.boot("n3")
    assert await (await grown.elected()).propose(b"third") == 3


async def test_removed_nodes_exit_or_are_kept_out(grown):
    leader = await grown.elected()
    absent, running = (node.config.name for node in grown.followers())
    reasons = []
    grown.nodes[running].on_fatal = reasons.append
    await grown.kill(absent)
    await leader.change_members(leader.plan_remove(absent))
    await leader.change_members(leader.plan_remove(running))
    await until(lambda: reasons)
    await grown.kill(running)
    with pytest.raises(ConsensusError, match="was removed from the cluster"):
        await grown.boot(running)
    term = await leader.confirm_leadership()
    unaware = await grown.boot(absent)
    await asyncio.sleep(1.5)
    assert not unaware.status().has_quorum
    assert await leader.confirm_leadership() == term
