"""Poison shards over HTTP: the leader parks a shard that keeps crashing its executors.

The routes, events and metrics show why it was parked, and an operator's `undrain` unparks it. `api`
is a client of a real node that the tests share, and `ns` is the URL path of a new namespace.
"""

import asyncio
from typing import Any

import pytest

from tests.api.nodes import ApiClient
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

NAMES = ("e1", "e2", "e3")


class Fleet:
    """Three simulated executors. One that is assigned the shard `poison` crashes and restarts.

    The new incarnation names the crashed one in `predecessor_dead`, so no lease has to expire.
    """

    def __init__(self, api: ApiClient, ns: str, poison: str) -> None:
        self.api, self.ns, self.poison = api, ns, poison
        self.incarnation_numbers = dict.fromkeys(NAMES, 1)
        self.crashes = 0

    async def heartbeat(self, name: str, sequence: int, **fields: Any) -> None:
        incarnation = f"{name}-{self.incarnation_numbers[name]}"
        response = await self.api.heartbeat(
            self.ns, name, sequence, incarnation=incarnation, **fields
        )
        assert response.status == 200, response.raw

    async def keep_heartbeating(self) -> None:
        sequence = 1
        for name in NAMES:
            await self.heartbeat(name, sequence=1)
        while True:
            sequence += 1
            for name in NAMES:
                await self.heartbeat(name, sequence)
                if self.poison in await self.assigned(name):
                    await self.crash(name)
            await asyncio.sleep(0.02)

    async def assigned(self, name: str) -> list[str]:
        incarnation = f"{name}-{self.incarnation_numbers[name]}"
        path = f"{self.ns}/executors/{name}/assignments?incarnation={incarnation}"
        return [line["key"] for line in (await self.api.get(path)).body["assignments"]]

    async def crash(self, name: str) -> None:
        dead = f"{name}-{self.incarnation_numbers[name]}"
        self.incarnation_numbers[name] += 1
        self.crashes += 1
        await self.heartbeat(name, sequence=1, joining=True, predecessor_dead=dead)


async def test_a_crashing_shard_is_parked_with_a_reason_until_it_is_undrained(api: ApiClient):
    ns = await api.namespace("fixed", shards=12, lease_ttl_s=30, initial_hold_s=0.1)
    fleet = Fleet(api, ns, poison="7")
    heartbeat_task = asyncio.ensure_future(fleet.keep_heartbeating())
    try:

        async def get_shard_if_parked() -> Any:
            assert not heartbeat_task.done(), heartbeat_task.exception()
            shard = (await api.get(f"{ns}/shards/7")).body
            return shard if shard["state"] == "parked" else None

        shard = await until(get_shard_if_parked)

        # The shard's view gives the reason, and one strike per crash.
        assert shard["parked"].startswith(f"poison: present at {fleet.crashes} crashes")
        assert len(shard["strikes"]) == fleet.crashes
        assert {strike["kind"] for strike in shard["strikes"]} == {"crash"}
        assert {strike["executor"] for strike in shard["strikes"]} <= set(NAMES)

        # Routers, the event log and the metrics all show that it is parked.
        response = await api.get(f"{ns}/shards/7/owner")
        assert (response.status, response.reason) == (409, "shard_parked")
        routing = (await api.get(f"{ns}/routing")).body
        assert routing["parked"] == ["7"]
        (event,) = (await api.get(f"{ns}/events?kind=shard_parked")).body["events"]
        assert (event["shard"], event["cause"]) == ("7", "poison")
        assert event["detail"] == shard["parked"]
        text = (await api.get("/metrics")).raw.decode()
        name = ns.rpartition("/")[2]
        assert f'shard_coordinator_shards_parked_for_poison{{namespace="{name}"}} 1.0' in text

        # Repair the shard: from now on, no key crashes an executor.
        crashes, fleet.poison = fleet.crashes, ""
        undrained = await api.post(f"{ns}/shards/7/undrain", {"reason": "repaired"})
        assert undrained.status in {200, 202}
        assert undrained.body["strikes"] == []

        async def is_owned() -> bool:
            return bool((await api.get(f"{ns}/shards/7")).body["state"] == "owned")

        await until(is_owned)
        assert fleet.crashes == crashes
    finally:
        heartbeat_task.cancel()


async def test_the_poison_threshold_accepts_null_and_five_but_not_one(api: ApiClient):
    ns = await api.namespace(poison_threshold=None)
    assert (await api.get(ns)).body["policy"]["poison_threshold"] is None
    changed = await api.request("PATCH", ns, {"policy": {"poison_threshold": 5}})
    assert changed.body["policy"]["poison_threshold"] == 5
    response = await api.request("PATCH", ns, {"policy": {"poison_threshold": 1}})
    assert response.body["errors"][0]["path"] == "policy.poison_threshold"
