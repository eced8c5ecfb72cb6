"""The routes behind the dashboard's charts, and the `ResponseCache` for expensive responses.

`balance/placement` returns one column per executor. A column lists its heaviest shards as cells of
`[key, load, hold]`, and sums up the others in `rest` and `rest_load`. `balance/series` returns
utilisation over time. `create_uneven_namespace` gives e1 six shards, k0 to k5, and e2 and e3 one
each; every shard has a load of 1.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join`, `api.heartbeat` and `api.acknowledge_releases` (which acknowledges pending
stops) simulate executors.

Other fields of the placement:
- A cell's `hold` says why balancing may not move that shard. It is empty if the shard may move.
- `in_flight` counts the handoffs in progress, and `may_receive` marks an open executor.
- `skipped` says why balancing is suspended, and `blocked` why the busiest executor cannot shed
  load.
- `static_hash_hottest` is the highest utilisation that assignment by `hash(key) % n` would give.
- `high_mark`, `start_gap` and `quiet_mark` repeat the balancer's policy: the highest acceptable
  utilisation, the imbalance that starts a pass, and the utilisation up to which an executor
  keeps its shards.
"""

import asyncio
from typing import Any

import pytest

from coordinator.api.admin import charts
from coordinator.api.http.response_cache import ENTRIES_MAX, TTL_FACTOR, ResponseCache
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.load_checkpoint import SavedLoads
from coordinator.node import Node
from coordinator.runtime.clock import Clock
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import (
    create_namespace_with_pinned_loads,
    create_uneven_namespace,
    report_lasting_event_loop_lag,
)
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

FIELDS_ALSO_IN_BALANCE_STATUS = (
    "hottest",
    "hottest_executor",
    "mean",
    "coldest",
    "coldest_executor",
    "spread",
    "best_possible",
    "mode",
    "pause",
    "skipped",
    "skipped_why",
    "blocked",
    "blocked_why",
    "in_flight",
    "unmeasured",
    "moves",
)


async def get_placement(api: ApiClient, ns_path: str) -> dict[str, Any]:
    response = await api.get(f"{ns_path}/balance/placement")
    assert response.status == 200, response.raw
    assert "X-Revision" in response.headers
    placement: dict[str, Any] = response.body
    return placement


async def test_placement_agrees_with_balance_status(api: ApiClient):
    ns_path = await create_uneven_namespace(api, high_mark=5.0)
    result, balance = await get_placement(api, ns_path), (await api.get(f"{ns_path}/balance")).body
    assert {name: result[name] for name in FIELDS_ALSO_IN_BALANCE_STATUS} == {
        name: balance[name] for name in FIELDS_ALSO_IN_BALANCE_STATUS
    }
    assert result["static_hash_hottest"] == balance["static_hash_hottest"]
    # A total load of 8 on three executors.
    assert result["best_possible_hottest"] == pytest.approx(8 / 3)
    # This test set `high_mark`. The other two values are the policy's defaults.
    assert (result["high_mark"], result["start_gap"], result["quiet_mark"]) == (5.0, 0.2, None)
    assert (result["shards"], result["vacant"], result["parked"]) == (8, 0, 0)
    shares = {item["executor"]: item for item in balance["executors"]}
    for column in result["executors"]:
        share = shares[column["executor"]]
        assert column["load"] == share["load"]
        assert column["utilisation"] == share["utilisation"]
        assert column["shards"] == share["shards"] == len(column["cells"])
        assert column["heartbeat_age_s"] < 60.0
        assert column["may_receive"]
        assert not column["silent"]
    assert [item["host"] for item in result["executors"]] == ["h1", "h2", "h3"]


async def test_cells_show_holds_and_handoff_targets(api: ApiClient):
    ns_path = await create_uneven_namespace(api)

    # k0 is pinned, k1 is moved and k2 is parked. The move of k3 stays unacknowledged.
    await api.post(f"{ns_path}/shards/k0/pin", {"executor": "e1"})
    await api.post(f"{ns_path}/shards/k1/move", {"to": "e2"})
    await api.post(f"{ns_path}/shards/k2/drain")
    await api.acknowledge_releases(ns_path, "e1")
    await api.post(f"{ns_path}/shards/k3/move", {"to": "e3"})
    await api.post(f"{ns_path}/executors/e3/cordon")
    result = await until(lambda: get_if_moving(api, ns_path))
    columns = {item["executor"]: item for item in result["executors"]}
    holds = {key: hold for item in result["executors"] for key, _, hold in item["cells"]}
    assert (holds["k0"], holds["k3"], holds["k4"]) == ("pinned", "in_flight", "")
    # A shard in a handoff is drawn at its target. The handoff of k1 has finished.
    assert "k3" in [key for key, _, _ in columns["e3"]["cells"]]
    assert "k1" in [key for key, _, _ in columns["e2"]["cells"]]
    assert (result["parked"], result["pinned"], result["in_flight"]) == (1, 1, 1)
    assert (columns["e3"]["status"], columns["e3"]["may_receive"]) == ("cordoned", False)


async def get_if_moving(api: ApiClient, ns_path: str) -> dict[str, Any] | None:
    """Return the placement once one shard is in a handoff and one is parked."""
    result = await get_placement(api, ns_path)
    return result if result["in_flight"] == result["parked"] == 1 else None


async def test_large_placement_lists_heaviest_shards_and_sums_the_rest(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(charts, "CELLS_MAX", 6)  # two cells for each of the three executors
    ns_path = await create_uneven_namespace(api)
    columns = {item["executor"]: item for item in (await get_placement(api, ns_path))["executors"]}
    crowded = columns["e1"]
    assert [key for key, _, _ in crowded["cells"]] == ["k0", "k1"]
    # The other four of e1's six shards are only counted and summed.
    assert (crowded["rest"], crowded["rest_load"]) == (4, pytest.approx(4.0))
    assert crowded["load"] == pytest.approx(6.0)


@pytest.mark.parametrize("cells_max", [3, 6, 3_000])
async def test_heaviest_shards_include_those_beyond_an_executors_cells(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch, cells_max: int
):
    monkeypatch.setattr(charts, "CELLS_MAX", cells_max)
    monkeypatch.setattr(charts, "HEAVIEST_MAX", 4)
    # Each shard is named after its load. With one or two cells per executor, the column of e2
    # omits k7, which must still be listed among the four heaviest shards.
    loads = {"e1": [1, 2, 3, 4, 6], "e2": [5, 7, 8, 9], "e3": [0.5]}
    ns_path = await create_namespace_with_pinned_loads(
        api, {name: {f"k{n}": n for n in keys} for name, keys in loads.items()}
    )
    assert (await get_placement(api, ns_path))["heaviest"] == [
        {"key": f"k{load}", "executor": executor, "load": load, "hold": "pinned"}
        for executor, load in (("e2", 9), ("e2", 8), ("e2", 7), ("e1", 6))
    ]


async def test_a_saturated_executor_is_marked(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    # Lasting event loop lag marks an executor as saturated: it has more work than it can do.
    await report_lasting_event_loop_lag(api, ns_path, "e1")
    result = {
        item["executor"]: item["saturated"]
        for item in (await get_placement(api, ns_path))["executors"]
    }
    assert result == {"e1": True, "e2": False, "e3": False}


async def test_placement_of_an_empty_namespace(api: ApiClient):
    ns_path = await api.create_namespace()
    result = await get_placement(api, ns_path)
    assert (result["executors"], result["hottest"], result["skipped"]) == ([], 0.0, "no_executors")
    assert (await api.get("/v1/namespaces/nobody/balance/placement")).reason == (
        "namespace_not_found"
    )


async def test_series_joins_replicated_and_recent_points(api: ApiClient, node: Node):
    ns_path = await create_uneven_namespace(api)
    state = node.store.state.namespaces[namespace_name(ns_path)]
    # One old point in the replicated checkpoint. The leader adds points for the present.
    old_point = BalancePoint(
        at_ms=1_000, hottest=3.0, mean=2.0, coldest=1.0, spread=0.5, executors=4
    )
    state.saved_loads = SavedLoads(past=(old_point,))
    response = await until(lambda: get_if_two_points(api, ns_path))
    first, last = response["points"][0], response["points"][-1]
    assert first == {
        "at": "1970-01-01T00:00:01.000Z",
        "hottest": 3.0,
        "mean": 2.0,
        "coldest": 1.0,
        "spread": 0.5,
        "best_possible": None,
        "static_hash": None,
        "executors": 4,
    }
    balance = (await api.get(f"{ns_path}/balance")).body
    assert (last["hottest"], last["mean"]) == (balance["hottest"], balance["mean"])
    # `since` excludes the point at that time and all earlier ones.
    later = (await api.get(f"{ns_path}/balance/series?since={last['at']}")).body["points"]
    assert all(item["at"] > last["at"] for item in later)
    since = (await api.get(f"{ns_path}/balance/series?since={first['at']}")).body["points"]
    assert since[0] != first


async def get_if_two_points(api: ApiClient, ns_path: str) -> dict[str, Any] | None:
    response: dict[str, Any] = (await api.get(f"{ns_path}/balance/series")).body
    return response if len(response["points"]) >= 2 else None


@pytest.mark.parametrize("since", ["", "now", "12", "2026-13-01T00:00:00Z", "9" * 50])
async def test_invalid_time_is_rejected(api: ApiClient, since: str):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/balance/series?since={since}")).reason == "invalid"


class ManualClock(Clock):
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return 0


async def test_cache_shares_a_fresh_response():
    """An entry lives for `TTL_FACTOR` times its build time. The body is the number of builds."""
    clock, builds = ManualClock(), []
    cache = ResponseCache(clock)

    async def build() -> bytes:
        await asyncio.sleep(0)
        clock.now += 0.1
        builds.append(clock.now)
        return b"%d" % len(builds)

    first = await asyncio.gather(*(cache.get("ns", build) for _ in range(3)))
    assert first == [b"1"] * 3

    # The build took 0.1 s. Check 1 ms before the entry expires, and 1 ms after.
    clock.now += 0.1 * TTL_FACTOR - 0.001
    assert await cache.get("ns", build) == b"1"
    clock.now += 0.002
    assert await cache.get("ns", build) == b"2"
    assert await cache.get("other", build) == b"3"


async def test_cache_survives_cancellation_and_does_not_store_failures():
    cache = ResponseCache(ManualClock())
    proceed = asyncio.Event()

    async def failing() -> bytes:
        raise RuntimeError

    async def waiting() -> bytes:
        await proceed.wait()
        return b"there"

    # A failed build is not cached, so the next request for the same key builds again.
    with pytest.raises(RuntimeError):
        await cache.get("ns", failing)
    # Two requests share one build. Cancelling the first must not fail the second.
    cancelled, remaining = (asyncio.ensure_future(cache.get("ns", waiting)) for _ in range(2))
    await asyncio.sleep(0)
    cancelled.cancel()
    proceed.set()
    assert await remaining == b"there"


async def test_cache_size_is_bounded():
    clock, builds = ManualClock(), []
    cache = ResponseCache(clock)

    async def build() -> bytes:
        clock.now += 1.0
        builds.append(0)
        return b""

    for number in range(ENTRIES_MAX + 3):
        await cache.get(number, build)
    assert len(cache._entries) == ENTRIES_MAX
