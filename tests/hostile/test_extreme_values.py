"""Queries succeed with extreme loads, capacities and policy values, unless those are rejected.

Overflow or division by almost zero must cause neither a server error nor a NaN or Infinity in a
response. The `api` fixture is a client of one real node. The meanings of the balancer's settings do
not matter here, only their ranges.
"""

import json
import math
from typing import Any

import pytest

from tests.api.client import ApiClient, namespace_name

pytestmark = pytest.mark.asyncio(loop_scope="session")

TINY, HUGE = 5e-324, 1e12  # TINY is the smallest positive float
QUERIES = (
    "/executors",
    "/shards?sort=load",
    "/shards/a",
    "/balance",
    "/balance/plan",
    "/balance/plan?level=tight",  # corrects even a tiny imbalance
    "/balance/capacity",
    "/balance/history",
)


def reject_nan_and_infinity(text: str) -> Any:
    raise AssertionError(f"{text} is not valid JSON")


async def report_load_on_every_shard(
    api: ApiClient, ns_path: str, load: float, executors: dict[str, dict[str, float]]
) -> None:
    """Join executors with these heartbeat fields, give them eight shards, and report the load."""
    for name, fields in executors.items():
        await api.join(ns_path, name, **fields)  # the heartbeat with sequence number 1
    keys = list("abcdefgh")
    await api.post(f"{ns_path}/shards", {"keys": keys})
    reports: dict[str, dict[str, Any]] = {name: {} for name in executors}
    for key in keys:
        owner = await api.look_up_owner(ns_path, key)
        reports[owner["executor"]][key] = {"epoch": owner["epoch"], "load": load}
    # The second report is averaged with the first, so smoothing meets the values too.
    for sequence in (2, 3):
        for name, fields in executors.items():
            response = await api.heartbeat(ns_path, name, sequence, shards=reports[name], **fields)
            assert response.status == 200, response.raw


async def assert_queries_return_finite_numbers(api: ApiClient, ns_path: str) -> None:
    for query in QUERIES:
        response = await api.get(ns_path + query)
        assert response.status == 200, (query, response.raw)
        json.loads(response.raw, parse_constant=reject_nan_and_infinity)


@pytest.mark.parametrize("capacity", [TINY, 1e-9, HUGE])
@pytest.mark.parametrize("load", [0.0, TINY, HUGE])
async def test_queries_return_numbers_for_extreme_loads_and_capacities(
    api: ApiClient, load: float, capacity: float
):
    ns_path = await api.create_namespace(balancer={"interval_s": 0.05, "high_mark": 0.8})
    executors = {"extreme": {"capacity": capacity}, "default": {}}
    await report_load_on_every_shard(api, ns_path, load, executors)

    await assert_queries_return_finite_numbers(api, ns_path)
    what_if = await api.post(f"{ns_path}/balance/what-if", {"executors": 3})
    assert what_if.status == 200, what_if.raw
    metrics = (await api.get("/metrics")).raw.decode().splitlines()
    samples = [line for line in metrics if f'namespace="{namespace_name(ns_path)}"' in line]
    assert samples
    for sample in samples:
        assert math.isfinite(float(sample.rpartition(" ")[2])), sample
    assert (await api.get("/readyz")).status == 200


@pytest.mark.parametrize(
    "balancer",
    [{"quiet_mark": TINY, "high_mark": 1e300}, {"load_cost": 1e300}, {"smoothing_horizon_s": TINY}],
)
async def test_a_policy_value_beyond_its_range_is_rejected(api: ApiClient, balancer):
    ns_path = await api.create_namespace()
    response = await api.request("PATCH", ns_path, {"policy": {"balancer": balancer}})
    assert response.status == 422


@pytest.mark.parametrize(
    "balancer",
    [
        {"high_mark": TINY},
        {"quiet_mark": TINY, "high_mark": 1e9},
        {"start_gap": 1e-300, "stop_gap": 0.0},
        {"load_cost": 100.0},
        {"smoothing_horizon_s": 0.1},
    ],
)
async def test_queries_return_numbers_for_policy_values_at_the_ends_of_their_ranges(
    api: ApiClient, balancer
):
    ns_path = await api.create_namespace()
    response = await api.request("PATCH", ns_path, {"policy": {"balancer": balancer}})
    assert response.status == 200, response.raw
    await report_load_on_every_shard(api, ns_path, HUGE, executors={"e1": {}, "e2": {}})
    await assert_queries_return_finite_numbers(api, ns_path)
