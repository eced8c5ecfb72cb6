"""Poison shards over HTTP: the leader parks a shard that keeps crashing its executors.

The routes, events and metrics show why it was parked, and an operator's `undrain` unparks it. `api`
is a client of a real node that the tests share, and `ns_path` is the URL path of a new namespace.
"""

import asyncio
from typing import Any

import pytest

from tests.api.admin.crashing_executors import EXECUTORS, CrashingExecutors
from tests.api.client import ApiClient, namespace_name
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_crashing_shard_is_parked_with_a_reason_until_it_is_undrained(api: ApiClient):
    ns_path = await api.create_namespace(
        "fixed", shard_count=12, lease_ttl_s=30, initial_hold_s=0.1
    )
    executors = CrashingExecutors(api, ns_path, poison="7")
    heartbeat_task = asyncio.ensure_future(executors.keep_heartbeating())
    try:

        async def get_shard_if_parked() -> Any:
            assert not heartbeat_task.done(), heartbeat_task.exception()
            shard = (await api.get(f"{ns_path}/shards/7")).body
            return shard if shard["state"] == "parked" else None

        shard = await until(get_shard_if_parked)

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
        text = (await api.get("/metrics")).text
        name = namespace_name(ns_path)
        assert f'shard_coordinator_shards_parked_for_poison{{namespace="{name}"}} 1.0' in text

        # Repair the shard: from now on, no key crashes an executor.
        crashes, executors.poison = executors.crashes, ""
        undrained = await api.post(f"{ns_path}/shards/7/undrain", {"reason": "repaired"})
        assert undrained.status in {200, 202}
        assert undrained.body["strikes"] == []

        async def is_owned() -> bool:
            return bool((await api.get(f"{ns_path}/shards/7")).body["state"] == "owned")

        await until(is_owned)
        assert executors.crashes == crashes
    finally:
        heartbeat_task.cancel()


async def test_the_poison_threshold_accepts_null_and_five_but_not_one(api: ApiClient):
    ns_path = await api.create_namespace(poison_threshold=None)
    assert (await api.get(ns_path)).body["policy"]["poison_threshold"] is None
    changed = await api.request("PATCH", ns_path, {"policy": {"poison_threshold": 5}})
    assert changed.body["policy"]["poison_threshold"] == 5
    response = await api.request("PATCH", ns_path, {"policy": {"poison_threshold": 1}})
    assert response.invalid_field == "policy.poison_threshold"
