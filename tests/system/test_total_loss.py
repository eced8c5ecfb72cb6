"""After all coordinator state is lost, surviving executors keep or regain every shard."""

import asyncio
import contextlib

import msgspec
import pytest

from coordinator.config.policy import PolicyFields
from coordinator.config.settings import ApiSettings, NamespaceSettings, NodeSettings, Settings
from coordinator.node import Node
from shard_coordinator import LeaseState, Operator
from shard_coordinator.errors import ShardCoordinatorError
from tests.client.conftest import POLICY
from tests.client.fleet import CallbackLog
from tests.ports import free_port
from tests.waiting import until
from tests.windows import close_window

KEYS = [f"k{number}" for number in range(6)]


@pytest.fixture
def recorder():
    return CallbackLog()


class RestartableCluster:
    """An in-memory node that can restart empty at the same address."""

    def __init__(self, **options):
        self.lease_s = 1.0
        self._settings = Settings(
            node=NodeSettings(name="n1", peers={"n1": f"127.0.0.1:{free_port()}"}),
            api=ApiSettings(bind=f"127.0.0.1:{free_port()}"),
            **options,
        )
        self.endpoints = [f"http://{self._settings.api.bind}"]
        self.operator = Operator(self.endpoints)

    async def start(self):
        self.node = Node(self._settings)
        await self.node.start()
        if self._settings.namespaces:
            return
        async with asyncio.timeout(10):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    await self.operator.create_namespace(
                        "jobs", policy=POLICY | {"lease_ttl_s": self.lease_s}
                    )
                    return
                await asyncio.sleep(0.02)

    async def owners(self):
        return {
            shard.key: (shard.executor, shard.epoch) async for shard in self.operator.shards("jobs")
        }

    async def close(self):
        await self.operator.close()
        await self.node.stop()


@pytest.fixture
async def cluster():
    instance = RestartableCluster()
    yield instance
    await instance.close()


@pytest.mark.parametrize(
    ("lease_s", "gone_s"),
    [
        pytest.param(0.8, 1.6, id="after two leases"),
        pytest.param(2.5, 0.0, id="within a lease", marks=pytest.mark.slow),
    ],
)
async def test_total_loss_moves_no_shard(cluster, recorder, lease_s, gone_s):
    cluster.lease_s = lease_s
    await cluster.start()
    await close_window([cluster.node], "jobs")  # the first cluster has no claims to wait for

    def executor(name):
        return recorder.executor(cluster.endpoints, "jobs", name)

    async with executor("e1") as instance, executor("e2") as two:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(instance.running()) + len(two.running()) == len(KEYS), within_s=10)
        before = {"e1": instance.running(), "e2": two.running()}
        assert all(before.values())
        lines = len(recorder.lines)
        await cluster.node.stop()
        await asyncio.sleep(gone_s)
        await cluster.start()

        def back():
            after = {"e1": instance.running(), "e2": two.running()}
            return all(
                after[name].keys() == held.keys()
                and all(after[name][key] > epoch for key, epoch in held.items())
                for name, held in before.items()
            )

        await until(back, within_s=10)
        owners = await cluster.owners()
        assert {key: name for key, (name, _) in owners.items()} == {
            key: name for name, held in before.items() for key in held
        }
        stops = [line for line in recorder.lines[lines:] if line[1] == "stop"]
        assert len(stops) == (len(KEYS) if gone_s else 0)


@pytest.mark.slow
async def test_continue_policy_keeps_shards_running_through_the_loss_of_all_nodes(recorder):
    lease_s = 0.8
    policy = POLICY | {"lease_ttl_s": lease_s, "on_lease_loss": "continue"}
    # Put the namespace in the settings, so that a new cluster has it from the start.
    seeded = NamespaceSettings(kind="open", policy=msgspec.convert(policy, PolicyFields))
    cluster = RestartableCluster(namespaces={"jobs": seeded})
    await cluster.start()
    await close_window([cluster.node], "jobs")
    async with recorder.executor(cluster.endpoints, "jobs", "e1") as instance:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(instance.running()) == len(KEYS), within_s=10)
        before = instance.running()
        await cluster.node.stop()
        await until(lambda: instance.lease_state is LeaseState.CONTINUED)
        await asyncio.sleep(2 * lease_s)
        shards = [shard for (name, _), shard in recorder.shards.items() if name == "e1"]
        assert all(shard.may_act() for shard in shards)
        await cluster.start()
        await until(lambda: all(instance.running()[key] > before[key] for key in KEYS), within_s=10)
        assert all(shard.may_act() for shard in shards)
        assert instance.lease_state is LeaseState.CONNECTED
        assert [line for line in recorder.lines if line[1] == "stop"] == []
    await cluster.close()
