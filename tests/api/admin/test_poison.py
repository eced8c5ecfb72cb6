"""Poison shards over HTTP: the parking of a shard that crashes executors, and its threshold.

The routes, events and metrics show why it was parked, and an operator's `undrain` unparks it. `api`
is a client of a real node that the tests share, and `ns_path` is the URL path of a new namespace.
"""

import pytest

from tests.api.admin.crashing_executors import EXECUTORS, CrashingExecutors
from tests.api.background import in_background
from tests.api.client import ApiClient, namespace_name
from tests.api.scraping import scrape_metrics

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_crashing_shard_is_parked_with_a_reason_until_it_is_undrained(api: ApiClient):
    ns_path = await api.create_namespace(
        "fixed", shard_count=12, lease_ttl_s=30, initial_hold_s=0.1
    )
    executors = CrashingExecutors(api, ns_path, poison_key="7")
    async with in_background(executors.run()):
        shard = await api.get_until(f"{ns_path}/shards/7", lambda body: body["state"] == "parked")

        # The shard's view gives the reason, and one strike per crash.
        assert shard["parked"].startswith(f"poison: present at {executors.crashes} crashes")
        assert len(shard["strikes"]) == executors.crashes
        assert {strike["kind"] for strike in shard["strikes"]} == {"crash"}
        assert {strike["executor"] for strike in shard["strikes"]} <= set(EXECUTORS)

        # Routers, the event log and the metrics all show that it is parked.
        response = await api.get(f"{ns_path}/shards/7/owner")
        assert (response.status, response.reason) == (409, "shard_parked")
        routing = (await api.get(f"{ns_path}/routing")).body
        assert routing["parked"] == ["7"]
        (event,) = (await api.get(f"{ns_path}/events?kind=shard_parked")).body["events"]
        assert (event["shard"], event["cause"]) == ("7", "poison")
        assert event["detail"] == shard["parked"]
        metrics = await scrape_metrics(api)
        assert metrics.value("shards_parked_for_poison", namespace=namespace_name(ns_path)) == 1

        # Repair the shard: from now on, no key crashes an executor.
        executors.poison_key = None
        crashes_before_repair = executors.crashes
        undrained = await api.post(f"{ns_path}/shards/7/undrain", {"reason": "repaired"})
        assert undrained.status in {200, 202}
        assert undrained.body["strikes"] == []
        await api.get_until(f"{ns_path}/shards/7", lambda body: body["state"] == "owned")
        assert executors.crashes == crashes_before_repair


async def test_the_poison_threshold_can_be_turned_off_or_raised_but_not_set_to_one(api: ApiClient):
    # The threshold is the least number of crashes or failed starts for which a shard is parked.
    ns_path = await api.create_namespace(poison_threshold=None)
    assert (await api.get(ns_path)).body["policy"]["poison_threshold"] is None
    changed = await api.request("PATCH", ns_path, {"policy": {"poison_threshold": 5}})
    assert changed.body["policy"]["poison_threshold"] == 5
    response = await api.request("PATCH", ns_path, {"policy": {"poison_threshold": 1}})
    assert response.invalid_field == "policy.poison_threshold"
