"""Queries still succeed with extreme loads, capacities and policy values.

Overflow or division by almost zero must cause neither a server error nor a NaN or Infinity in a
response. The `api` fixture is a client of one real node, and `api.create_namespace()` creates a
namespace and returns its path.

`api.join` sends an executor's first heartbeat, with sequence number 1, and `api.look_up_owner`
looks up a shard. Of the balancer's settings, `high_mark` is the highest acceptable utilisation, and
`quiet_mark` the one below which no load is taken off an executor. `start_gap` and `stop_gap` are
the load gaps at which balancing starts and stops, `load_cost` is how much a shard's load counts
against moving it, and `smoothing_horizon_s` is the period over which loads are averaged.
"""

import json
import math
from typing import Any

import pytest

from tests.api.client import ApiClient

pytestmark = pytest.mark.asyncio(loop_scope="session")

TINY, HUGE = 5e-324, 1e12  # TINY is the smallest positive float
QUERIES = (
    "/executors",
    "/shards?sort=load",
    "/shards/a",
    "/balance",
    "/balance/plan",
    "/balance/plan?level=tight",
    "/balance/capacity",
    "/balance/history",
)


def reject_nan_and_infinity(text: str) -> Any:
    raise AssertionError(f"{text} is no JSON")


@pytest.mark.parametrize("capacity", [TINY, 1e-9, HUGE])
@pytest.mark.parametrize("load", [0.0, TINY, HUGE])
async def test_queries_return_numbers_for_extreme_loads_and_capacities(
    api: ApiClient, load: float, capacity: float
):
    ns_path = await api.create_namespace(balancer={"interval_s": 0.05, "high_mark": 0.8})
    await api.join(ns_path, "extreme", capacity=capacity)
    await api.join(ns_path, "default")
    keys = [chr(ord("a") + number) for number in range(8)]
    await api.post(f"{ns_path}/shards", {"keys": keys})
    for key in keys:
        await api.look_up_owner(ns_path, key)  # waits until the shard is assigned
    owners = (await api.get(f"{ns_path}/routing")).body["owners"]
    # Both executors report the extreme load for each of their shards, twice.
    for sequence in (2, 3):
        for name, fields in (("extreme", {"capacity": capacity}), ("default", {})):
            shards = {
                key: {"epoch": epoch, "load": load}
                for key, (owner, epoch) in owners.items()
                if owner == name
            }
            response = await api.heartbeat(ns_path, name, sequence, shards=shards, **fields)
            assert response.status == 200, response.raw
    for query in QUERIES:
        reply = await api.get(ns_path + query)
        assert reply.status == 200, (query, reply.raw)
        json.loads(reply.raw, parse_constant=reject_nan_and_infinity)
    result = await api.post(f"{ns_path}/balance/what-if", {"executors": 3})
    assert result.status == 200, result.raw
    # Every metric of this namespace is finite too.
    metrics = (await api.get("/metrics")).raw.decode()
    name = ns_path.rpartition("/")[2]
    for line in metrics.splitlines():
        if f'"{name}"' in line and not line.startswith("#"):
            assert math.isfinite(float(line.rpartition(" ")[2])), line
    assert (await api.get("/readyz")).status == 200


@pytest.mark.parametrize(
    "policy",
    [
        {"high_mark": TINY},
        {"quiet_mark": TINY, "high_mark": 1e300},
        {"start_gap": 1e-300, "stop_gap": 0.0},
        {"load_cost": 1e300},
        {"smoothing_horizon_s": TINY},
    ],
)
async def test_an_extreme_policy_value_is_rejected_or_leaves_queries_working(
    api: ApiClient, policy: dict[str, float]
):
    ns_path = await api.create_namespace()
    changed = await api.request("PATCH", ns_path, {"policy": {"balancer": policy}})
    if changed.status == 422:
        return  # rejected as out of range, which is the other acceptable outcome
    await api.join(ns_path, "e1")
    await api.join(ns_path, "e2")
    for key in "abc":
        owner = await api.look_up_owner(ns_path, key)
        shards = {key: {"epoch": owner["epoch"], "load": HUGE}}
        assert (await api.heartbeat(ns_path, owner["executor"], 2, shards=shards)).status == 200
    for query in QUERIES:
        response = await api.get(ns_path + query.replace("/shards/a", "/shards/b"))
        assert response.status == 200, (query, response.raw)
        json.loads(response.raw, parse_constant=reject_nan_and_infinity)
