"""The routes that preview and explain balancing without moving any shard.

`plan` previews the next pass, `what-if` simulates another fleet or policy, `capacity` tabulates
fleet sizes, and `history` lists past decisions. The *gap* is the spread minus its best possible
value; balancing starts above `start_gap` and stops at `stop_gap`. `high_mark` is the highest
acceptable utilisation, and a *saturated* executor has more work than its load shows. Most tests use
`create_uneven_namespace`: a total load of 8 on three executors of capacity 1.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. Other fields of the responses:
- `skipped` says why the balancer is not running. A preview plans its moves anyway.
- `hottest` is the highest utilisation, and `static_hash` is the result that assignment by
  `hash(key) % n` would give, for comparison.
- `demand` is the total load, and `needed` the smallest fleet that stays within `high_mark`.
- `lower_bound` is true if an executor is saturated, so that the real demand is higher than
  measured.
"""

import asyncio
import threading
from typing import Any

import pytest

from coordinator.leader.plan_worker import BusyError, PlanWorker
from coordinator.node import Node
from coordinator.runtime.clock import SystemClock
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import create_uneven_namespace, report_lasting_event_loop_lag
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

EXECUTORS = ("e1", "e2", "e3")


async def get_owners(api: ApiClient, ns_path: str) -> dict[str, str]:
    shards = (await api.get(f"{ns_path}/shards")).body["shards"]
    return {item["key"]: item["executor"] for item in shards}


async def test_a_plan_previews_a_pass_without_moving_shards(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    before = await get_owners(api, ns_path)
    plan = (await api.get(f"{ns_path}/balance/plan")).body
    assert (plan["skipped"], plan["moves"] > 0) == ("off", True)
    move = plan["moved"][0]
    assert (move["source"], move["source_before"], move["source_after"]) == ("e1", 6.0, 5.0)
    # The message says "weight" for the quantity being balanced, which here is the load.
    effect = f"it takes e1 from 6 to 5 in weight and {move['target']} from 1 to 2"
    assert move["why"] == effect
    assert plan["after"]["spread"] < plan["before"]["spread"]
    assert plan["after"]["hottest"] >= plan["best_possible_hottest"]
    assert await get_owners(api, ns_path) == before


async def test_a_stricter_level_lowers_the_stop_gap_and_plans_no_greater_spread(api: ApiClient):
    ns_path = await create_uneven_namespace(api, stop_gap=0.9, start_gap=0.9, move_budget_ratio=1.0)

    # `level` selects a preset `stop_gap`: the policy's own, or the stricter "level" or "tight".
    plans = {
        level: (await api.get(f"{ns_path}/balance/plan?level={level}")).body
        for level in ("default", "level", "tight")
    }
    assert plans["tight"]["stop_gap"] < plans["level"]["stop_gap"] < plans["default"]["stop_gap"]
    assert plans["tight"]["after"]["spread"] <= plans["default"]["after"]["spread"]
    assert (await api.get(f"{ns_path}/balance/plan?level=odd")).reason == "invalid"


async def test_rejected_moves_name_their_rule(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    await api.post(f"{ns_path}/shards/k0/pin", {"executor": "e1"})
    rejected = (await api.get(f"{ns_path}/balance/plan")).body["rejected"]
    rules = {item["key"]: item["rule"] for item in rejected}
    assert rules["k0"] == "pinned"
    assert all(item["why"] for item in rejected)


async def test_what_if_simulates_other_fleets(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    fewer = (await api.post(f"{ns_path}/balance/what-if", {"without_hosts": ["h2"]})).body
    # `owed` counts the shards that must move because their executor is removed.
    assert (fewer["executors"], fewer["owed"], fewer["unplaced"]) == (2, 1, 0)
    assert fewer["plan"]["after"]["hottest"] == pytest.approx(4.0)

    # A fourth executor forces no move, and balancing gives each a load of 8 / 4.
    more = (await api.post(f"{ns_path}/balance/what-if", {"executors": 4})).body
    assert (more["executors"], more["owed"]) == (4, 0)
    assert more["plan"]["after"]["hottest"] == pytest.approx(2.0)
    assert more["passes"] >= 1

    # A policy that tolerates any gap plans no move.
    loose = {"policy": {"balancer": {"stop_gap": 5.0, "start_gap": 5.0}}}
    assert (await api.post(f"{ns_path}/balance/what-if", loose)).body["plan"]["moves"] == 0

    # Without executors, all eight shards are unplaced. No simulation has moved a real shard.
    without_any_executor = {"without_executors": list(EXECUTORS)}
    assert (await api.post(f"{ns_path}/balance/what-if", without_any_executor)).body[
        "unplaced"
    ] == 8
    assert set((await get_owners(api, ns_path)).values()) == set(EXECUTORS)


@pytest.mark.parametrize(
    "body",
    [
        {"without_hosts": ["h9"]},
        {"without_executors": ["e9"]},
        {"executors": 0},
        {"executors": 10_001},
        {"policy": {"balancer": {"stop_gap": 5.0}}},
        {"policy": {"lease_ttl_s": 5}},
        {"odd": 1},
    ],
)
async def test_invalid_what_if_is_rejected(api: ApiClient, body: dict[str, Any]):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/balance/what-if", body)).reason == "invalid"


async def test_capacity_estimates_the_executors_needed(api: ApiClient):
    ns_path = await create_uneven_namespace(api, high_mark=2.5)
    response = (await api.get(f"{ns_path}/balance/capacity?executors=2-5")).body
    # `floor` is the least load that the busiest executor can have.
    assert (response["demand"], response["executors"], response["floor"]) == (
        8.0,
        3,
        pytest.approx(8 / 3),
    )
    # 8 / 2.5, rounded up. The formula and the simulated plans agree.
    assert (response["needed"], response["needed_planned"]) == (4, 4)
    rows = {row["executors"]: row for row in response["table"]}
    assert set(rows) == {2, 3, 4, 5}
    assert [rows[n]["is_enough"] for n in (2, 3, 4, 5)] == [False, False, True, True]
    assert rows[4]["planned"] == pytest.approx(2.0)
    assert rows[4]["static_hash"] >= rows[4]["best_possible"]
    assert (response["lower_bound"], response["saturated"]) == (True, ["e1"])  # 6 is above the mark


async def test_a_saturated_executor_makes_the_capacity_estimate_a_lower_bound(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    assert not (await api.get(f"{ns_path}/balance/capacity")).body["lower_bound"]
    # Lasting event loop lag marks an executor as saturated.
    await report_lasting_event_loop_lag(api, ns_path, "e1")
    response = (await api.get(f"{ns_path}/balance/capacity")).body
    assert (response["lower_bound"], response["saturated"]) == (True, ["e1"])
    assert [row["executors"] for row in response["table"]] == [1, 2, 3, 4, 5]
    assert (response["high_mark"], response["needed"]) == (None, None)
    assert (await api.get(f"{ns_path}/balance")).body["saturated"] == ["e1"]


@pytest.mark.parametrize("text", ["0", "9-8", "1-200", "a", "1-2-3", "-3", "99999", ""])
async def test_invalid_or_too_wide_range_is_rejected(api: ApiClient, text: str):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/balance/capacity?executors={text}")).reason == "invalid"


async def test_too_expensive_capacity_table_is_rejected(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_uneven_namespace(api)
    # The limit is on shards times fleet sizes: 8 shards allow two sizes.
    monkeypatch.setattr("coordinator.api.admin.plans.WORK_MAX", 16)
    response = await api.get(f"{ns_path}/balance/capacity?executors=1-3")
    assert response.reason == "invalid"
    assert "at most 2 fleet sizes" in response.body["errors"][0]["message"]
    assert (await api.get(f"{ns_path}/balance/capacity?executors=1-2")).status == 200


async def test_balance_reports_both_hash_baselines(api: ApiClient):
    """The baselines are the spreads that a hash modulo n and a hash ring would give."""
    ns_path = await create_uneven_namespace(api)
    balance = (await api.get(f"{ns_path}/balance")).body
    assert balance["static_hash"] >= balance["best_possible"]
    assert balance["static_ring"] >= balance["best_possible"]
    assert balance["static_hash_hottest"] >= balance["mean"]
    assert balance["skipped_why"] == "the balancer is off"


async def test_dry_run_mode_records_decisions_and_moves_nothing(api: ApiClient, node: Node):
    ns_path = await create_uneven_namespace(
        api, mode="dry_run", interval_s=0.05, move_budget_ratio=1.0
    )
    before = await get_owners(api, ns_path)
    state = node.store.state.namespaces[namespace_name(ns_path)]
    soft = node.leader.current().soft_state(state, 0.0)
    soft.balancer.next_pass_at = soft.balancer.tuning_from = 0.0  # skip the warm-up
    history = await until(lambda: get_history_if_it_has_decisions(api, ns_path))
    (result,) = history["decisions"]
    # The decision's effect has not been measured yet, so it has no `realised` result.
    assert (result["dry_run"], result["effect"], result["realised"]) == (True, "pending", None)
    assert result["hottest_predicted"] < result["hottest_before"] == 6.0
    assert history["passes"][0]["decision"] == result["id"]
    body = (await api.get(f"{ns_path}/balance/decisions/{result['id']}")).body
    # Planning again from the recorded inputs gives the same plan.
    assert body["replayed"] is True
    assert [member["executor"] for member in body["executors"]] == list(EXECUTORS)
    assert body["plan"]["moves"] == result["moves"] == len(body["plan"]["moved"])
    assert await get_owners(api, ns_path) == before


async def get_history_if_it_has_decisions(api: ApiClient, ns_path: str) -> Any:
    history = (await api.get(f"{ns_path}/balance/history")).body
    return history if history["decisions"] else None


async def test_an_unknown_decision_is_not_found(api: ApiClient):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/balance/decisions/7")).reason == "decision_not_found"
    assert (await api.get(f"{ns_path}/balance/history")).body["decisions"] == []


async def test_a_shard_explanation_has_readable_text(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    shard = (await api.get(f"{ns_path}/shards/k0")).body
    assert shard["why_here"].startswith("it had no owner, and e1 was the least loaded")
    assert shard["why_no_move"] == "balancing is skipped: the balancer is off"
    assert {item["executor"] for item in shard["why_not_there"]} == {"e2", "e3"}
    assert shard["history"][0]["kind"] == "shards_placed"
    await api.post(f"{ns_path}/shards/k0/pin", {"executor": "e1"})
    shard = (await api.get(f"{ns_path}/shards/k0")).body
    assert {item["rule"] for item in shard["why_not_there"]} == {"pinned"}
    # The list of shards omits the explanations.
    assert "why_here" not in (await api.get(f"{ns_path}/shards")).body["shards"][0]


async def test_only_one_simulation_runs_at_a_time(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    # A `PlanWorker` runs simulations in a thread. Waiting for `gate` stands in for a long one.
    worker = PlanWorker(SystemClock())
    gate = threading.Event()
    first = asyncio.create_task(worker.run_in_thread(gate.wait))
    await asyncio.sleep(0)
    with pytest.raises(BusyError):
        await worker.run_in_thread(lambda: True)
    first.cancel()  # the thread keeps running
    await asyncio.sleep(0)
    with pytest.raises(BusyError):
        await worker.run_in_thread(lambda: True)
    gate.set()
    await until(lambda: is_free(worker))
    assert (await api.get(f"{ns_path}/balance/plan")).status == 200


async def is_free(worker: PlanWorker) -> bool:
    try:
        return await worker.run_in_thread(lambda: True)
    except BusyError:
        return False
