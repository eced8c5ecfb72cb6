"""Requests and settings that need log format 2, on a cluster whose third node is upgraded late.

The leader writes an entry in a newer format only once every member can read it, and this raises the
cluster's `state.format`. Until then, it rejects the request, defers the setting or writes an older
equivalent.

`cluster` has three real nodes and the namespace `jobs`. n1 leads at first, and n3 reads only format
1 until `upgrade_n3`.

Two policy settings need format 2: `mass_failure_hold_s = "forever"`, and `budget_scope`. The scope
says whether the *move budget*, which limits how much the balancer moves in a period, also limits
urgent moves ("all") or not ("tuning").
"""

import contextlib
import copy
from dataclasses import replace
from unittest.mock import ANY, Mock

import pytest

from coordinator.core.commands import Applied, UnparkShard
from coordinator.core.model.formats import ACTION_DETAILS_FORMAT, BASE_FORMAT, DESCRIPTIONS_FORMAT
from coordinator.core.model.types import CloseCause
from coordinator.core.tracking.in_flight import is_fixed
from coordinator.store.codec import FORMATS
from tests.api.admin.crashing_executors import CrashingExecutors
from tests.api.admin.upgrading_cluster import JOBS, UpgradingCluster
from tests.api.background import in_background
from tests.api.client import api_client
from tests.claim_window import close_claim_window
from tests.core import command_builders as cmd
from tests.mixed_versions import OLD_VERSION
from tests.waiting import until

DEFAULT_BUDGET = {"move_budget_ratio": 0.01}
"""A budget that an operator sets should limit all moves (`budget_caps_all`). Without a stored
scope, a node recognizes such a budget only by its differing from the default. An operator who sets
exactly the default value therefore gets that limit only if the scope can be stored."""


async def test_a_stopped_old_member_holds_back_the_scope_but_not_the_budget(
    cluster: UpgradingCluster,
):
    await cluster.start_with_old_n3_stopped()
    # The budget is accepted without the scope that it implies. An explicit scope is rejected.
    assert (await cluster.patch_jobs_policy(balancer=DEFAULT_BUDGET)).status == 200
    assert not cluster.jobs_policy.balancer.budget_caps_all
    assert (await cluster.patch_jobs_policy(balancer={"budget_scope": "all"})).status == 409


async def test_after_the_upgrade_only_a_patch_to_the_default_budget_stores_a_scope(
    cluster: UpgradingCluster,
):
    await cluster.start_with_old_n3_stopped()
    await cluster.upgrade_n3()

    # Creating the existing namespace again stores no scope.
    definition = {"kind": "open", "policy": {"balancer": DEFAULT_BUDGET}}
    assert (await cluster.request("n1", "PUT", JOBS, definition)).status == 200
    assert cluster.state.format == 1

    # Another value caps all moves without a scope.
    await cluster.patch_jobs_policy(balancer={"move_budget_ratio": 0.5})
    assert (cluster.jobs_policy.balancer.budget_caps_all, cluster.state.format) == (True, 1)

    # The default value keeps the cap by storing the scope "all".
    await cluster.patch_jobs_policy(balancer=DEFAULT_BUDGET)
    assert (cluster.jobs_policy.balancer.budget_caps_all, cluster.state.format) == (True, 2)

    # It does not replace a scope that the operator has chosen.
    await cluster.patch_jobs_policy(balancer={"budget_scope": "tuning"})
    await cluster.patch_jobs_policy(balancer=DEFAULT_BUDGET)
    assert not cluster.jobs_policy.balancer.budget_caps_all


@pytest.mark.heavy
async def test_a_connected_old_member_holds_back_a_new_field(cluster: UpgradingCluster):
    await cluster.start_with_old_n3_stopped()
    await cluster.start_node("n3", OLD_VERSION)
    await cluster.wait_until_ready_at_the_old_format()
    assert (await cluster.patch_jobs_policy(balancer={"budget_scope": "all"})).status == 409
    assert cluster.state.format == 1


async def test_a_leader_puts_the_base_format_in_force(cluster: UpgradingCluster):
    await cluster.start_with_old_n3_stopped()
    await cluster.upgrade_n3()
    await cluster.wait_until_ready_at_the_old_format()
    await cluster.stop_node("n2")
    await cluster.start_node("n2", FORMATS)
    await cluster.wait_until_ready_at_the_old_format()
    await cluster.transfer_leadership_to("n2")
    with contextlib.suppress(TimeoutError):
        await until(lambda: cluster.state.format == BASE_FORMAT)
    assert cluster.state.format == BASE_FORMAT


async def test_a_member_below_the_base_format_gets_no_link_and_is_named_until_its_upgrade(
    cluster: UpgradingCluster,
):
    async def faults():
        return (await cluster.request("n2", "GET", "/v1/cluster")).body["config_faults"]

    await cluster.start_with_old_n3_stopped()
    await cluster.stop_node("n2")
    await cluster.start_node("n2", FORMATS)
    await cluster.start_node("n3", OLD_VERSION)
    upgraded = cluster.nodes["n2"].consensus
    await until(lambda: upgraded.link_faults)
    (fault,) = await faults()
    assert fault.startswith("n3 is too old to work with the release of n2; first upgrade all")
    assert [peer.name for peer in upgraded.status().peers if peer.formats] in ([], ["n1"])

    await cluster.stop_node("n3")
    await cluster.start_node("n3", FORMATS)
    await until(lambda: not upgraded.link_faults)
    assert await faults() == []


@pytest.mark.heavy
async def test_a_deferred_setting_is_applied_after_the_upgrade_despite_an_edit_and_an_election(
    cluster: UpgradingCluster, caplog
):
    await cluster.start_with_old_n3_stopped(
        policy_toml='{ mass_failure_hold_s = "forever", lease_ttl_s = 20 }'
    )
    # "forever" cannot be stored yet, so the default of 60 s applies. Once stored, it is None.
    assert (cluster.jobs_policy.mass_failure_hold_s, cluster.jobs_policy.lease_ttl_s) == (60, 20)
    await until(lambda: "policy_deferred namespace=jobs fields=mass_failure_hold_s" in caplog.text)

    # After the upgrade, a new leader applies the deferred value and keeps the operator's edit.
    await cluster.patch_jobs_policy(lease_ttl_s=30)
    await cluster.transfer_leadership_to("n2")
    await cluster.upgrade_n3()
    await until(lambda: cluster.jobs_policy.mass_failure_hold_s is None)
    assert cluster.jobs_policy.lease_ttl_s == 30
    # The configured value is applied only once: a later edit survives the next election.
    await cluster.patch_jobs_policy(mass_failure_hold_s=60)
    await cluster.transfer_leadership_to("n1")
    response = await cluster.patch_jobs_policy(lease_ttl_s=40)
    assert response.body["policy"]["mass_failure_hold_s"] == 60


async def test_unchanged_settings_do_not_raise_the_format_of_an_existing_namespace(
    cluster: UpgradingCluster,
):
    """The settings file sets the budget's period to its default value of 60 s.

    A PATCH of that value would store a scope. A new leader that finds it in the file must not.
    """
    await cluster.start_with_old_n3_stopped(policy_toml="{ balancer = { budget_window_s = 60 } }")
    await cluster.transfer_leadership_to("n2")
    await cluster.upgrade_n3()
    await cluster.transfer_leadership_to("n1")
    assert (await cluster.patch_jobs_policy(lease_ttl_s=40)).status == 200
    assert cluster.state.format == 1


async def test_a_configured_default_limit_holds_in_an_old_policy(cluster: UpgradingCluster):
    limit = "max_in_flight_per_executor"
    await cluster.start_with_old_n3_stopped(policy_toml=f"{{ balancer = {{ {limit} = 4 }} }}")
    await cluster.transfer_leadership_to("n2")
    await cluster.upgrade_n3()
    await cluster.transfer_leadership_to("n1")
    await cluster.patch_jobs_policy(lease_ttl_s=40)
    view = cluster.nodes["n1"].leader.view("jobs")
    assert (is_fixed(limit, *view), is_fixed("max_in_flight", *view)) == (True, False)
    assert cluster.state.format == 1


async def test_patched_limits_are_recorded_once_every_node_can_read_that(cluster: UpgradingCluster):
    async def fixed_after(**fields):
        assert (await cluster.patch_jobs_policy(balancer=fields)).status == 200
        return cluster.jobs_policy.balancer.fixed_limits

    await cluster.start_with_old_n3_stopped()
    assert await fixed_after(max_in_flight=32) == "auto"
    await cluster.upgrade_n3()
    definition = {"kind": "open", "policy": {"balancer": {"max_in_flight": 32}}}
    response = await cluster.request("n1", "PUT", JOBS, definition)  # it keeps the old policy
    assert "can still exceed max_in_flight" in f"{response.headers} {response.body}"
    assert await fixed_after(max_in_flight=32) == "total"
    assert await fixed_after(load_cost=2) == "total"
    assert await fixed_after(max_in_flight_per_executor=4) == "both"
    assert await fixed_after(max_in_flight=32, fixed_limits="auto") == "auto"


@pytest.mark.heavy
@pytest.mark.parametrize("writable_format", [2])
@pytest.mark.usefixtures("_oldest_format")
async def test_an_operators_park_replaces_an_automatic_one_and_remains_the_action_to_undo(
    cluster: UpgradingCluster, writable_format
):
    await cluster.start_with_old_n3_stopped()
    if writable_format == 2:
        await cluster.upgrade_n3()
    leader = cluster.nodes["n1"]
    async with api_client(leader) as api:
        ns_path = "/v1/namespaces/crashing"
        policy = {"lease_ttl_s": 30, "initial_hold_s": 0.1}
        await api.request("PUT", ns_path, {"kind": "fixed", "shard_count": 12, "policy": policy})
        await close_claim_window(cluster.nodes.values(), "crashing")
        namespace = cluster.state.namespaces["crashing"]
        shards = namespace.shards

        # Shard "7" crashes every executor that gets it, until the leader parks it.
        async with in_background(CrashingExecutors(api, ns_path, poison_key="7").run()):
            await until(lambda: shards["7"].is_auto_parked)
        epoch = shards["7"].epoch
        # The leader later unparks such a shard for a trial. An operator's park must postpone that,
        # so record the calls of `postpone`. The soft state already exists, so `now` is unused.
        parks = leader.leader.current().soft_state(namespace, now=0.0).parks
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
        in_force = 1 if writable_format == 1 else ACTION_DETAILS_FORMAT  # it records the author
        assert (shards["7"].epoch, cluster.state.format) == (epoch, in_force)

        # An undo without an ID takes the newest operator action (`orders=true`). When the leader
        # unparks the shard for a trial, that must still be the operator's park.
        automatic_unpark = UnparkShard(namespace="crashing", key="7", by="coordinator")
        assert (await leader.store.execute(automatic_unpark)).count == 1
        actions = (await api.get(f"{ns_path}/events?orders=true")).body["events"]
        assert actions[-1]["kind"] == "shard_parked"


async def start_with_n3_below(cluster: UpgradingCluster, number):
    """Start all nodes and create `jobs`. n1 leads, and n3 cannot read this format."""
    older = copy.copy(FORMATS)
    older.newest = number - 1
    for name, formats in (("n1", FORMATS), ("n2", FORMATS), ("n3", older)):
        await cluster.start_node(name, formats)
    await cluster.wait_until_ready("n1")
    await cluster.transfer_leadership_to("n1")
    await cluster.request("n1", "PUT", JOBS, {"kind": "open", "policy": {"initial_hold_s": 0}})
    await close_claim_window(cluster.nodes.values(), "jobs")


async def test_a_failover_does_not_wait_for_the_format_that_describes_it(cluster: UpgradingCluster):
    await start_with_n3_below(cluster, DESCRIPTIONS_FORMAT)
    async with api_client(cluster.nodes["n1"]) as api:

        async def reason_for_losing(name):
            await api.join(JOBS, name, incarnation="a")
            close = cmd.close_incarnation(name, incarnation="a", cause=CloseCause.EXPIRED)
            close = replace(close, namespace="jobs", has_exited=True)
            outcome = await cluster.nodes["n1"].store.execute(close)
            assert isinstance(outcome, Applied), outcome
            path = f"{JOBS}/events?kind=executor_lost&executor={name}"
            return (await api.get_until(path, lambda body: body["events"]))["events"][0]["reason"]

        assert await reason_for_losing("e1") == ""
        assert cluster.state.format < DESCRIPTIONS_FORMAT
        await cluster.stop_node("n3")
        await cluster.upgrade_n3()
        assert await reason_for_losing("e2") == "its process has exited"


async def test_clean_stops_and_the_options_of_a_park_wait_for_the_last_node(
    cluster: UpgradingCluster,
):
    await start_with_n3_below(cluster, 9)
    async with api_client(cluster.nodes["n1"]) as api:
        assert not (await api.heartbeat(JOBS, "e1")).body["accepts_clean_stops"]
        await api.post(f"{JOBS}/shards", {"keys": ["a"]})
        claims = [{"key": "a", "epoch": (await api.look_up_owner(JOBS, "a"))["epoch"]}]
        for option in ({"create": True}, {"expires_in_s": 60}):
            refused = await api.post(f"{JOBS}/shards/a/drain", option)
            assert (refused.status, "Upgrade every node" in refused.body["detail"]) == (409, True)

        # A confirmation that comes nevertheless must not hold up its release.
        await api.post(f"{JOBS}/shards/a/drain", {})
        acks = {"incarnation": "e1-a", "released": claims, "clean_stops": claims}
        assert (await api.post(f"{JOBS}/executors/e1/acks", acks)).status == 200
        assert (await api.get(f"{JOBS}/shards/a")).body["state"] == "parked"
        assert cluster.state.format < 9

        await cluster.stop_node("n3")
        await cluster.upgrade_n3()
        assert (await api.heartbeat(JOBS, "e1", sequence=2)).body["accepts_clean_stops"]
        assert (await api.post(f"{JOBS}/shards/a/drain", {"expires_in_s": 60})).status == 200
        assert cluster.state.format == ACTION_DETAILS_FORMAT
