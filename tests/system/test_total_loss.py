"""After all coordinator state is lost, surviving executors keep or regain every shard.

One in-process node without a journal is stopped and started empty. It learns the owners from the
executors' claims, and gives their shards higher epochs. `executor.running()` maps keys to epochs,
and `recorder.calls` lists the callbacks as (executor, callback, key).

With the policy `on_lease_loss = "continue"`, an executor that reaches no node keeps running its
shards after its lease ends. Its lease state is then `CONTINUED`.
"""

import asyncio
import contextlib

import msgspec
import pytest

from coordinator.config.policy import PolicyFields
from coordinator.config.settings import ApiSettings, NamespaceSettings, NodeSettings, Settings
from coordinator.node import Node
from shard_coordinator import LeaseState, Operator
from shard_coordinator.errors import ShardCoordinatorError
from tests.claim_window import close_claim_window
from tests.client.callback_log import CallbackLog
from tests.client.cluster import SHORT_LEASE_POLICY
from tests.ports import free_port
from tests.waiting import until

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
        """Start an empty node, and create the namespace "jobs" unless the settings declare it."""
        self.node = Node(self._settings)
        await self.node.start()
        if self._settings.namespaces:
            return
        async with asyncio.timeout(10):
            while True:
                with contextlib.suppress(ShardCoordinatorError):
                    await self.operator.create_namespace(
                        "jobs", policy=SHORT_LEASE_POLICY | {"lease_ttl_s": self.lease_s}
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
    created = RestartableCluster()
    yield created
    await created.close()


@pytest.mark.parametrize(
    ("lease_s", "outage_s"),
    [
        pytest.param(0.8, 1.6, id="after two leases"),
        pytest.param(2.5, 0.0, id="within a lease", marks=pytest.mark.slow),
    ],
)
async def test_total_loss_moves_no_shard(cluster, recorder, lease_s, outage_s):
    cluster.lease_s = lease_s
    await cluster.start()
    await close_claim_window([cluster.node], "jobs")  # the first cluster has no claims to wait for

    def executor(name):
        return recorder.new_executor(cluster.endpoints, "jobs", name)

    async with executor("e1") as e1, executor("e2") as e2:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(e1.running()) + len(e2.running()) == len(KEYS), within_s=10)
        before = {"e1": e1.running(), "e2": e2.running()}
        assert all(before.values())
        callbacks_before = len(recorder.calls)
        await cluster.node.stop()
        await asyncio.sleep(outage_s)
        await cluster.start()

        def has_recovered():
            """Whether each executor runs the same shards as before, at higher epochs."""
            after = {"e1": e1.running(), "e2": e2.running()}
            return all(
                after[name].keys() == epochs.keys()
                and all(after[name][key] > epoch for key, epoch in epochs.items())
                for name, epochs in before.items()
            )

        await until(has_recovered, within_s=10)
        owners = await cluster.owners()
        assert {key: name for key, (name, _) in owners.items()} == {
            key: name for name, epochs in before.items() for key in epochs
        }
        stops = [key for _, call, key in recorder.calls[callbacks_before:] if call == "stop"]
        # Shards stop only if the outage outlasts the lease.
        assert len(stops) == (len(KEYS) if outage_s else 0)


@pytest.mark.slow
async def test_continue_policy_keeps_shards_running_through_the_loss_of_all_nodes(recorder):
    lease_s = 0.8
    policy = SHORT_LEASE_POLICY | {"lease_ttl_s": lease_s, "on_lease_loss": "continue"}
    # Put the namespace in the settings, so that a new cluster has it from the start.
    seeded = NamespaceSettings(kind="open", policy=msgspec.convert(policy, PolicyFields))
    cluster = RestartableCluster(namespaces={"jobs": seeded})
    await cluster.start()
    await close_claim_window([cluster.node], "jobs")
    async with recorder.new_executor(cluster.endpoints, "jobs", "e1") as e1:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(e1.running()) == len(KEYS), within_s=10)
        before = e1.running()
        await cluster.node.stop()
        await until(lambda: e1.lease_state is LeaseState.CONTINUED)
        await asyncio.sleep(2 * lease_s)
        # These are the `Shard` objects that e1's start callback received.
        shards = [shard for (name, _), shard in recorder.handles.items() if name == "e1"]
        assert all(shard.may_act() for shard in shards)
        await cluster.start()
        await until(lambda: all(e1.running()[key] > before[key] for key in KEYS), within_s=10)
        assert all(shard.may_act() for shard in shards)
        assert e1.lease_state is LeaseState.CONNECTED
        assert recorder.stopped_keys() == []
    await cluster.close()
