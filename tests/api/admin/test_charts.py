"""The routes behind the dashboard's charts.

`balance/placement` has one column per executor. A column lists its heaviest shards as *cells*, and
gives the number and the load of the others in `rest` and `rest_load`. `balance/series` has the
utilisation over time. `hottest` and `coldest` are the highest and the lowest utilisation.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. In an *uneven* namespace, e1 owns the shards k0 to k5, and e2 and e3 own one each. Every
shard has a load of 1, every executor a capacity of 1, and the executors run on the hosts h1 to h3.
"""

from typing import Any, NamedTuple

import pytest

from coordinator.api.admin import charts
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.load_checkpoint import SavedLoads
from coordinator.node import Node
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
    "static_hash_hottest",  # what `hottest` would be if shards were placed by hash
)


class Cell(NamedTuple):
    key: str
    load: float
    hold: str  # why balancing may not move the shard, or empty if it may


def cells_by_key(column: dict[str, Any]) -> dict[str, Cell]:
    cells = [Cell(*fields) for fields in column["cells"]]
    return {cell.key: cell for cell in cells}


def columns_by_executor(placement: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {column["executor"]: column for column in placement["executors"]}


async def get_placement(api: ApiClient, ns_path: str) -> dict[str, Any]:
    response = await api.get(f"{ns_path}/balance/placement")
    assert response.status == 200, response.raw
    assert "X-Revision" in response.headers
    placement: dict[str, Any] = response.body
    return placement


async def test_placement_agrees_with_balance_status(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    placement = await get_placement(api, ns_path)
    balance = (await api.get(f"{ns_path}/balance")).body
    for field in FIELDS_ALSO_IN_BALANCE_STATUS:
        assert placement[field] == balance[field], field
    in_balance = {executor["executor"]: executor for executor in balance["executors"]}
    for name, column in columns_by_executor(placement).items():
        assert column["load"] == in_balance[name]["load"]
        assert column["utilisation"] == in_balance[name]["utilisation"]
        assert column["shards"] == in_balance[name]["shards"] == len(column["cells"])


async def test_placement_describes_the_shards_and_executors(api: ApiClient):
    placement = await get_placement(api, await create_uneven_namespace(api))
    assert (placement["shards"], placement["vacant"], placement["parked"]) == (8, 0, 0)
    assert placement["best_possible_hottest"] == pytest.approx(8 / 3)  # a load of 8 spread evenly
    assert [column["host"] for column in placement["executors"]] == ["h1", "h2", "h3"]
    for column in placement["executors"]:
        assert column["heartbeat_age_s"] < 60.0
        assert column["may_receive"]  # the executor is open
        assert not column["silent"]


async def test_placement_repeats_the_thresholds_of_the_balancers_policy(api: ApiClient):
    placement = await get_placement(api, await create_uneven_namespace(api, high_mark=5.0))
    # `high_mark` is the highest acceptable utilisation.
    assert placement["high_mark"] == 5.0
    # The imbalance that starts a pass, and the utilisation below which an executor keeps its
    # shards, have their default values.
    assert (placement["start_gap"], placement["quiet_mark"]) == (0.2, None)


async def test_cells_show_holds_and_handoff_targets(api: ApiClient):
    ns_path = await create_uneven_namespace(api)

    # k0 is pinned, k1 is moved and k2 is parked. The handoff of k3 stays in progress (in flight).
    await api.post(f"{ns_path}/shards/k0/pin", {"executor": "e1"})
    await api.post(f"{ns_path}/shards/k1/move", {"to": "e2"})
    await api.post(f"{ns_path}/shards/k2/drain")
    await api.acknowledge_releases(ns_path, "e1")
    await api.post(f"{ns_path}/shards/k3/move", {"to": "e3"})
    await api.post(f"{ns_path}/executors/e3/cordon")
    placement = await api.get_until(
        f"{ns_path}/balance/placement", lambda body: body["in_flight"] == body["parked"] == 1
    )
    assert placement["pinned"] == 1
    columns = columns_by_executor(placement)
    assert cells_by_key(columns["e1"])["k0"].hold == "pinned"
    assert cells_by_key(columns["e1"])["k4"].hold == ""
    assert "k1" in cells_by_key(columns["e2"])
    # A shard in a handoff is drawn at its target.
    assert cells_by_key(columns["e3"])["k3"].hold == "in_flight"
    assert (columns["e3"]["status"], columns["e3"]["may_receive"]) == ("cordoned", False)


async def test_large_placement_lists_heaviest_shards_and_sums_the_rest(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(charts, "CELLS_MAX", 6)  # two cells for each of the three executors
    loads = {"e1": {"a": 1, "b": 5, "c": 2, "d": 6, "e": 3}, "e2": {"f": 1}, "e3": {"g": 1}}
    placement = await get_placement(api, await create_namespace_with_pinned_loads(api, loads))

    column = columns_by_executor(placement)["e1"]
    assert list(cells_by_key(column)) == ["d", "b"]
    assert (column["rest"], column["rest_load"]) == (3, pytest.approx(1 + 2 + 3))
    assert column["load"] == pytest.approx(sum(loads["e1"].values()))


async def test_cells_of_equal_load_are_listed_by_key(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(charts, "CELLS_MAX", 6)
    placement = await get_placement(api, await create_uneven_namespace(api))
    assert list(cells_by_key(columns_by_executor(placement)["e1"])) == ["k0", "k1"]


@pytest.mark.parametrize("cells_max", [3, 6, 3_000])
async def test_heaviest_shards_include_those_beyond_an_executors_cells(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch, cells_max: int
):
    monkeypatch.setattr(charts, "CELLS_MAX", cells_max)
    monkeypatch.setattr(charts, "HEAVIEST_MAX", 4)
    # Each shard is named after its load. With one or two cells per executor, the column of e2
    # omits k7, which must still be listed among the four heaviest shards.
    loads = {
        "e1": {"k1": 1, "k2": 2, "k3": 3, "k4": 4, "k6": 6},
        "e2": {"k5": 5, "k7": 7, "k8": 8, "k9": 9},
        "e3": {"k0.5": 0.5},
    }
    ns_path = await create_namespace_with_pinned_loads(api, loads)
    assert (await get_placement(api, ns_path))["heaviest"] == [
        {"key": f"k{load}", "executor": executor, "owner": executor, "load": load, "hold": "pinned"}
        for executor, load in (("e2", 9), ("e2", 8), ("e2", 7), ("e1", 6))
    ]


async def test_a_moving_shard_counts_at_its_next_owner_except_in_owned(api: ApiClient):
    ns_path = await create_namespace_with_pinned_loads(
        api, {"e1": {"k1": 1, "k2": 2}, "e2": {"k4": 4}, "e3": {"k8": 8}}
    )
    await api.post(f"{ns_path}/shards/k2/pin", {"executor": "e2"})

    async def placement_during_the_move() -> Any:
        placement = await get_placement(api, ns_path)
        return placement if placement["in_flight"] else None

    placement = await until(placement_during_the_move)
    source, target, other = placement["executors"]
    assert [(one["shards"], one["load"]) for one in (source, target)] == [(1, 1), (2, 6)]
    assert [
        [one["owned"][field] for field in ("shards", "load", "outgoing", "incoming")]
        for one in (source, target)
    ] == [[2, 3, 1, 0], [1, 4, 0, 1]]
    assert list(cells_by_key(source["owned"])) == ["k2", "k1"]
    assert other["owned"] is None
    (moving,) = (one for one in placement["heaviest"] if one["key"] == "k2")
    assert (moving["owner"], moving["executor"]) == ("e1", "e2")


async def test_an_executor_with_lasting_event_loop_lag_is_marked_as_saturated(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    await report_lasting_event_loop_lag(api, ns_path, "e1")
    columns = columns_by_executor(await get_placement(api, ns_path))
    saturated = {name: column["saturated"] for name, column in columns.items()}
    assert saturated == {"e1": True, "e2": False, "e3": False}


async def test_placement_of_an_empty_namespace_has_no_columns(api: ApiClient):
    placement = await get_placement(api, await api.create_namespace())
    assert (placement["executors"], placement["hottest"]) == ([], 0.0)
    assert placement["skipped"] == "no_executors"  # why the balancer does not run


async def test_an_unknown_namespace_has_no_placement(api: ApiClient):
    response = await api.get("/v1/namespaces/unknown/balance/placement")
    assert response.reason == "namespace_not_found"


async def test_series_joins_replicated_and_recent_points(api: ApiClient, node: Node):
    ns_path = await create_uneven_namespace(api)
    # Put one old point in the replicated checkpoint. The leader adds points for the present.
    old_point = BalancePoint(
        at_ms=1_000, hottest=3.0, mean=2.0, coldest=1.0, spread=0.5, executors=4
    )
    node.store.state.namespaces[namespace_name(ns_path)].saved_loads = SavedLoads(past=(old_point,))
    series = await api.get_until(f"{ns_path}/balance/series", lambda body: len(body["points"]) > 1)
    first, *_, last = series["points"]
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
    after_last = (await api.get(f"{ns_path}/balance/series?since={last['at']}")).body["points"]
    assert all(point["at"] > last["at"] for point in after_last)
    after_first = (await api.get(f"{ns_path}/balance/series?since={first['at']}")).body["points"]
    assert after_first[0] != first


@pytest.mark.parametrize("since", ["", "now", "12", "2026-13-01T00:00:00Z", "9" * 50])
async def test_invalid_time_is_rejected(api: ApiClient, since: str):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/balance/series?since={since}")).reason == "invalid"
