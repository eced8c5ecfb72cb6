"""Requests and settings that need log format 2, on a cluster whose third node is upgraded late.

The leader writes an entry in a newer format only once every member can read it, and this raises the
cluster's `state.format`. Until then, it rejects the request, defers the setting or writes an older
equivalent. The policy values `budget_scope` and `mass_failure_hold_s = "forever"` need format 2.
`OLD_VERSION` makes a node read format 1 only, and `transfer_leadership_to` transfers leadership.

`budget_scope` says which moves the move budget limits: "tuning" exempts urgent moves, and "all"
does not. `budget_caps_all` is the resulting behaviour. Despite its name, `is_ready` waits for
readiness.

`Cluster` extends `MixedVersionCluster`, which runs three real nodes. `start(name,
FORMATS)` starts one that reads all current formats, and `request(name, ...)` sends it an HTTP
request. `format_for_all` is the newest format that every member is known to read. The *move
budget* limits how much the balancer moves in a period.
"""

import asyncio
from unittest.mock import ANY, Mock

import pytest

from coordinator.core.commands import UnparkShard
from coordinator.store.codec import FORMATS
from tests.api.admin.crashing_executors import CrashingExecutors
from tests.api.client import api_client
from tests.api.nodes import cluster_settings
from tests.claim_window import close_claim_window
from tests.mixed_versions import OLD_VERSION, MixedVersionCluster
from tests.waiting import until

JOBS = "/v1/namespaces/jobs"
JOBS_SETTINGS_PREFIX = '[namespaces.jobs]\nkind = "open"\npolicy = '


class Cluster(MixedVersionCluster):
    """Three nodes, of which n3 begins on an old version."""

    async def start_with_old_n3_stopped(self, policy="{}"):
        """Form the cluster with the namespace `jobs`, then stop the old n3. n1 is the leader."""
        self.settings = {
            item.node.name: item
            for item in cluster_settings(count=3, extra_toml=JOBS_SETTINGS_PREFIX + policy)
        }
        for name in ("n1", "n2"):
            await self.start_node(name, FORMATS)
        await self.start_node("n3", OLD_VERSION)  # a new cluster needs every member once
        await until(lambda: "jobs" in self.state.namespaces)
        for name in self.nodes:
            await self.wait_until_ready(name)
        await self.transfer_leadership_to("n1")
        await self.stop_node("n3")

    async def upgrade_n3(self):
        """Start n3 on the current version, and wait until the newest format may be written."""
        await self.start_node("n3", FORMATS)
        await until(lambda: self.nodes["n1"].consensus.format_for_all == FORMATS.newest)

    async def patch_policy(self, **policy):
        """Patch the policy of `jobs` through n1."""
        return await self.request("n1", "PATCH", JOBS, {"policy": policy})

    @property
    def state(self):
        return self.nodes["n1"].store.state

    @property
    def policy(self):
        return self.state.namespaces["jobs"].info.policy


@pytest.fixture
async def cluster():
    created = Cluster()
    yield created
    await created.stop_all()


async def test_a_named_default_budget_is_a_cap_and_is_never_rejected(cluster):
    """A move budget that the operator sets caps all balancing moves, even urgent ones.

    Format 1 infers that from a value other than the default. So setting the default value
    explicitly has this effect only if `budget_scope` can be stored.
    """
    await cluster.start_with_old_n3_stopped()
    budget = {"move_budget_ratio": 0.01}  # the default value
    # While n3 is old, the request succeeds without the cap, and an explicit scope is rejected.
    assert (await cluster.patch_policy(balancer=budget)).status == 200
    assert not cluster.policy.balancer.budget_caps_all
    assert (await cluster.patch_policy(balancer={"budget_scope": "all"})).status == 409
    await cluster.upgrade_n3()
    # After the upgrade, a repeated creation and a non-default value still need only format 1.
    repeated = {"kind": "open", "policy": {"balancer": budget}}
    assert (await cluster.request("n1", "PUT", JOBS, repeated)).status == 200
    await cluster.patch_policy(balancer={"move_budget_ratio": 0.5})
    assert (cluster.policy.balancer.budget_caps_all, cluster.state.format) == (True, 1)

    # Setting the default value now keeps the cap by storing the scope, which needs format 2.
    await cluster.patch_policy(balancer=budget)
    assert (cluster.policy.balancer.budget_caps_all, cluster.state.format) == (True, 2)
    # An explicit scope is not overridden.
    await cluster.patch_policy(balancer={"budget_scope": "tuning"})
    await cluster.patch_policy(balancer=budget)
    assert not cluster.policy.balancer.budget_caps_all


async def test_a_connected_old_member_holds_back_a_new_field(cluster):
    await cluster.start_with_old_n3_stopped()
    await cluster.start_node("n3", OLD_VERSION)
    await cluster.wait_until_ready("n3")
    assert (await cluster.patch_policy(balancer={"budget_scope": "all"})).status == 409
    assert cluster.state.format == 1


async def test_a_deferred_setting_is_applied_after_the_upgrade_despite_an_edit_and_an_election(
    cluster, caplog
):
    await cluster.start_with_old_n3_stopped('{ mass_failure_hold_s = "forever", lease_ttl_s = 20 }')
    # "forever" cannot be stored yet, so the default of 60 s applies. Once stored, it is None.
    assert (cluster.policy.mass_failure_hold_s, cluster.policy.lease_ttl_s) == (60, 20)
    await until(lambda: "policy_deferred namespace=jobs fields=mass_failure_hold_s" in caplog.text)

    # After the upgrade, a new leader applies the deferred value and keeps the operator's edit.
    await cluster.patch_policy(lease_ttl_s=30)
    await cluster.transfer_leadership_to("n2")
    await cluster.upgrade_n3()
    await until(lambda: cluster.policy.mass_failure_hold_s is None)
    assert cluster.policy.lease_ttl_s == 30
    # The configured value is applied only once: a later edit survives the next election.
    await cluster.patch_policy(mass_failure_hold_s=60)
    await cluster.transfer_leadership_to("n1")
    assert (await cluster.patch_policy(lease_ttl_s=40)).body["policy"]["mass_failure_hold_s"] == 60


async def test_unchanged_settings_do_not_raise_the_format_of_an_existing_namespace(cluster):
    await cluster.start_with_old_n3_stopped("{ balancer = { budget_window_s = 60 } }")
    await cluster.transfer_leadership_to("n2")
    await cluster.upgrade_n3()
    await cluster.transfer_leadership_to("n1")
    assert (await cluster.patch_policy(lease_ttl_s=40)).status == 200
    assert cluster.state.format == 1


@pytest.mark.parametrize("writable_format", [1, 2])
async def test_an_operators_park_replaces_an_automatic_one(cluster, writable_format):
    await cluster.start_with_old_n3_stopped()
    if writable_format == 2:
        await cluster.upgrade_n3()
    async with api_client(cluster.nodes["n1"]) as api:
        name, ns_path = "crashing", "/v1/namespaces/crashing"
        policy = {"lease_ttl_s": 30, "initial_hold_s": 0.1}
        await api.request("PUT", ns_path, {"kind": "fixed", "shard_count": 12, "policy": policy})
        await close_claim_window(list(cluster.nodes.values()), name)
        shards = cluster.state.namespaces[name].shards

        # Shard "7" crashes every executor that gets it, until the leader parks it.
        heartbeat_task = asyncio.create_task(
            CrashingExecutors(api, ns_path, poison="7").keep_heartbeating()
        )
        try:
            await until(lambda: shards["7"].is_auto_parked)
        finally:
            heartbeat_task.cancel()
        epoch = shards["7"].epoch
        # An operator's park must postpone the leader's automatic unpark, which would undo it.
        # Watch the calls that postpone it.
        parks = (
            cluster.nodes["n1"]
            .leader.current()
            .soft_state(cluster.state.namespaces[name], 0.0)
            .parks
        )
        parks.postpone = postpone = Mock(wraps=parks.postpone)

        # A dry run changes nothing.
        await api.post(f"{ns_path}/shards/7/drain?dry_run=true", {})
        assert shards["7"].is_auto_parked
        postpone.assert_not_called()

        # The real action makes it an operator's park, in either format.
        parked = await api.post(f"{ns_path}/shards/7/drain", {"reason": "mine"})
        postpone.assert_called_once_with("7", ANY)
        assert (parked.body["state"], parked.body["parked"]) == ("parked", "mine")
        assert not shards["7"].is_auto_parked
        assert (shards["7"].epoch, cluster.state.format) == (epoch, writable_format)

        # An automatic unpark must not be listed as an operator action (`orders=true`), because an
        # undo without an ID takes the newest event of that list.
        # This is the command with which the leader unparks a shard for a trial.
        retry = UnparkShard(namespace=name, key="7", by="coordinator")
        assert (await cluster.nodes["n1"].store.execute(retry)).count == 1
        actions = (await api.get(f"{ns_path}/events?orders=true")).body["events"]
        assert actions[-1]["kind"] == "shard_parked"
