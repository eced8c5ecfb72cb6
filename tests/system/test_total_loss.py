"""After all coordinator state is lost, surviving executors keep or regain every shard.

One in-process node without a journal is stopped and started empty. It learns the owners from the
executors' claims, and gives their shards higher epochs. `executor.running()` maps keys to epochs.

With the policy `on_lease_loss = "continue"`, an executor that reaches no node keeps running its
shards after its lease ends. Its lease state is then `CONTINUED`.
"""

import asyncio
import contextlib

import msgspec
import pytest

from coordinator.config.policy import PolicyFields
from coordinator.config.settings import ApiSettings, NamespaceSettings, NodeSettings, Settings
from coordinator.leader.loop import LeaderLoop
from coordinator.node import Node
from shard_coordinator import LeaseState, Operator
from shard_coordinator.errors import ShardCoordinatorError
from tests.claim_window import close_claim_window
from tests.client.callback_log import CallbackLog
from tests.client.cluster import SHORT_LEASE_POLICY
from tests.ports import free_port
from tests.waiting import until

KEYS = [f"k{number}" for number in range(6)]


class RestartableCluster:
    """An in-memory node that can restart empty at the same address."""

    def __init__(self, **settings_sections):
        self.lease_s = 1.0
        """The lease with which `start_empty` creates the namespace."""
        self._settings = Settings(
            node=NodeSettings(name="n1", peers={"n1": f"127.0.0.1:{free_port()}"}),
            api=ApiSettings(bind=f"127.0.0.1:{free_port()}"),
            **settings_sections,
        )
        self.endpoints = [f"http://{self._settings.api.bind}"]
        self.operator = Operator(self.endpoints)

    async def start_empty(self):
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
        return {shard.key: shard.executor async for shard in self.operator.shards("jobs")}

    async def close(self):
        await self.operator.close()
        await self.node.stop()


@pytest.fixture
async def cluster():
    created = RestartableCluster()
    yield created
    await created.close()


@pytest.mark.parametrize(
    ("lease_s", "outage_s", "expected_stops"),
    [
        # Shards stop only if the outage outlasts the lease.
        pytest.param(0.8, 1.6, len(KEYS), id="after two leases"),
        pytest.param(2.5, 0.0, 0, id="within a lease", marks=pytest.mark.slow),
    ],
)
async def test_total_loss_moves_no_shard(
    cluster: RestartableCluster, lease_s, outage_s, expected_stops
):
    callbacks = CallbackLog()
    cluster.lease_s = lease_s
    await cluster.start_empty()
    await close_claim_window([cluster.node], "jobs")  # the first cluster has no claims to wait for

    def new_executor(name):
        return callbacks.new_executor(cluster.endpoints, "jobs", name)

    async with new_executor("e1") as e1, new_executor("e2") as e2:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(e1.running()) + len(e2.running()) == len(KEYS), within_s=10)
        epochs_before = {e1: e1.running(), e2: e2.running()}
        assert all(epochs_before.values())  # both run shards
        stops_before = len(callbacks.stopped_keys())
        await cluster.node.stop()
        await asyncio.sleep(outage_s)
        await cluster.start_empty()

        def has_recovered(executor):
            """Whether the executor runs the same shards as before, at higher epochs."""
            old, new = epochs_before[executor], executor.running()
            return new.keys() == old.keys() and all(new[key] > old[key] for key in old)

        await until(lambda: has_recovered(e1) and has_recovered(e2), within_s=10)
        expected = dict.fromkeys(epochs_before[e1], "e1") | dict.fromkeys(epochs_before[e2], "e2")
        assert await cluster.owners() == expected
        assert len(callbacks.stopped_keys()) - stops_before == expected_stops


@pytest.fixture
def _slow_bootstrap(monkeypatch):
    """Let heartbeats reach a new leader before the cluster's ID and its namespaces exist."""
    execute = LeaderLoop._execute_until_known

    async def execute_late(self, command):
        await asyncio.sleep(0.6)
        return await execute(self, command)

    monkeypatch.setattr(LeaderLoop, "_execute_until_known", execute_late)


@pytest.mark.usefixtures("_slow_bootstrap")
async def test_an_executor_that_starts_with_the_cluster_joins_a_configured_namespace():
    policy = msgspec.convert(SHORT_LEASE_POLICY, PolicyFields)
    jobs = NamespaceSettings(kind="fixed", shard_count=2, policy=policy)
    cluster = RestartableCluster(namespaces={"jobs": jobs})
    await cluster.start_empty()
    try:
        async with CallbackLog().new_executor(cluster.endpoints, "jobs", "e1") as e1:
            await until(lambda: len(e1.running()) == 2)
    finally:
        await cluster.close()


@pytest.mark.slow
@pytest.mark.usefixtures("_slow_bootstrap")
async def test_continue_policy_keeps_shards_running_through_the_loss_of_all_nodes():
    callbacks = CallbackLog()
    lease_s = 0.8
    policy = SHORT_LEASE_POLICY | {"lease_ttl_s": lease_s, "on_lease_loss": "continue"}
    # Put the namespace in the settings, so that a new cluster has it from the start.
    jobs = NamespaceSettings(kind="open", policy=msgspec.convert(policy, PolicyFields))
    cluster = RestartableCluster(namespaces={"jobs": jobs})
    await cluster.start_empty()
    await until(lambda: "jobs" in cluster.node.store.state.namespaces)
    await close_claim_window([cluster.node], "jobs")
    async with callbacks.new_executor(cluster.endpoints, "jobs", "e1") as e1:
        await cluster.operator.declare_shards("jobs", KEYS)
        await until(lambda: len(e1.running()) == len(KEYS), within_s=10)
        before = e1.running()
        await cluster.node.stop()
        await until(lambda: e1.lease_state is LeaseState.CONTINUED)
        await asyncio.sleep(2 * lease_s)  # well past the end of the lease
        # These are the `Shard` objects that e1's start callback received.
        shards = [callbacks.handles["e1", key] for key in KEYS]
        assert all(shard.may_act() for shard in shards)
        await cluster.start_empty()
        await until(lambda: all(e1.running()[key] > before[key] for key in KEYS), within_s=10)
        assert all(shard.may_act() for shard in shards)
        assert e1.lease_state is LeaseState.CONNECTED
        assert callbacks.stopped_keys() == []
    await cluster.close()
