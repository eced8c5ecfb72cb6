"""The routes that preview and explain balancing without moving any shard.

`plan` previews the next pass, `what-if` simulates another fleet or policy, `capacity` tabulates
fleet sizes, and `history` lists past decisions. The *gap* is the spread minus its best possible
value; balancing starts above the policy's `start_gap` and stops at its `stop_gap`. `hottest` is the
highest utilisation, and `high_mark` the highest that the policy accepts. `static_hash` is the
result that assignment by `hash(key) % n` would give, for comparison.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. In an *uneven* namespace, e1 owns the shards k0 to k5, and e2 and e3 own one each. Every
shard has a load of 1, every executor a capacity of 1, and the executors run on the hosts h1 to h3.
Its balancer is off unless a test sets another mode.
"""

import asyncio
import threading
from typing import Any

import pytest

from coordinator.leader.plan_worker import BusyError, PlanWorker
from coordinator.node import Node
from coordinator.runtime.clock import SystemClock
from tests.api.client import ApiClient
from tests.api.namespaces import (
    create_uneven_namespace,
    namespace_name,
    report_lasting_event_loop_lag,
    skip_balancer_warm_up,
)
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

EXECUTORS = ("e1", "e2", "e3")


async def get_owners(api: ApiClient, ns_path: str) -> dict[str, str]:
    shards = (await api.get(f"{ns_path}/shards")).body["shards"]
    return {item["key"]: item["executor"] for item in shards}


async def test_a_plan_previews_a_pass_without_moving_shards(api: ApiClient):
    ns_path = await create_uneven_namespace(api)
    before = await get_owners(api, ns_path)
    response = await api.get(f"{ns_path}/balance/plan")
    assert response.status == 200
    plan = response.body
    # The preview says why the balancer would not run, and plans its moves anyway.
    assert plan["skipped"] == "off"
    assert plan["moves"] > 0
    move = plan["moved"][0]
    assert (move["source"], move["source_before"], move["source_after"]) == ("e1", 6.0, 5.0)
    # The message says "weight" for the quantity being balanced, which here is the load.
    effect = f"it takes e1 from 6 to 5 in weight and {move['target']} from 1 to 2"
    assert move["why"] == effect
    assert plan["after"]["spread"] < plan["before"]["spread"]
    assert plan["after"]["hottest"] >= plan["best_possible_hottest"]
    assert await get_owners(api, ns_path) == before


async def test_a_stricter_preset_lowers_the_stop_gap_and_plans_no_greater_spread(api: ApiClient):
    ns_path = await create_uneven_namespace(api, stop_gap=0.9, start_gap=0.9, move_budget_ratio=1.0)

    # The parameter `level` selects a preset `stop_gap`. Its values, from the policy's own to the
    # strictest, are "default", "level" and "tight".
    plans = {
        level: (await api.get(f"{ns_path}/balance/plan?level={level}")).body
        for level in ("default", "level", "tight")
    }
    assert plans["tight"]["stop_gap"] < plans["level"]["stop_gap"] < plans["default"]["stop_gap"]
    assert plans["tight"]["after"]["spread"] <= plans["default"]["after"]["spread"]
    assert (await api.get(f"{ns_path}/balance/plan?level=odd")).reason == "invalid"


async def test_previews_use_the_widened_gap_unless_they_set_gaps_or_change_the_fleet(
    api: ApiClient, node: Node, monkeypatch
):
    monkeypatch.setattr("coordinator.core.balancing.trackers.urgency.CHANGE_WINDOW_S", -1.0)
    ns_path = await create_uneven_namespace(api, start_gap=2.0)
    _, soft = node.leader.view(namespace_name(ns_path))
    soft.balancer.churn.add("default", 1.0, SystemClock().monotonic())

    assert round((await api.get(f"{ns_path}/balance/placement")).body["start_gap"]) == 6

    async def what_if(**body):
        return (await api.post(f"{ns_path}/balance/what-if", body)).body["plan"]

    for plan in ((await api.get(f"{ns_path}/balance/plan")).body, await what_if()):
        assert (plan["moves"], round(plan["start_gap"]), round(plan["stop_gap"])) == (0, 6, 6)
        assert "recent moves have widened the gap" in plan["stopped_why"]
    for plan in (
        (await api.get(f"{ns_path}/balance/plan?level=level")).body,
        await what_if(policy={"balancer": {"stop_gap": 0.1}}),
        await what_if(executors=4),
    ):
        assert plan["moves"] > 0
        assert plan["stop_gap"] <= 0.1


async def test_a_plan_names_the_rule_that_keeps_a_shard_from_moving(api: ApiClient):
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
    response = await api.post(f"{ns_path}/balance/what-if", without_any_executor)
    assert response.body["unplaced"] == 8
    assert set((await get_owners(api, ns_path)).values()) == set(EXECUTORS)


@pytest.mark.parametrize(
    "body",
    [
        {"without_hosts": ["h9"]},
        {"without_executors": ["e9"]},
        {"executors": 0},
        {"executors": 10_001},
        {"policy": {"balancer": {"stop_gap": 5.0}}},  # above `start_gap`
        {"policy": {"lease_ttl_s": 5}},  # not a setting of the balancer
        {"odd": 1},
    ],
)
async def test_invalid_what_if_is_rejected(api: ApiClient, body: dict[str, Any]):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/balance/what-if", body)).reason == "invalid"


async def test_capacity_estimates_the_executors_needed(api: ApiClient):
    ns_path = await create_uneven_namespace(api, high_mark=2.5)
    capacity = (await api.get(f"{ns_path}/balance/capacity?executors=2-5")).body
    # `demand` is the total load, and `floor` the least load that the busiest executor can have.
    assert (capacity["demand"], capacity["executors"]) == (8.0, 3)
    assert capacity["floor"] == pytest.approx(8 / 3)
    # The smallest fleet within the mark is 8 / 2.5, rounded up. The simulated plans agree.
    assert capacity["needed"] == capacity["needed_planned"] == 4
    rows = {row["executors"]: row for row in capacity["table"]}
    is_enough = {size: row["is_enough"] for size, row in rows.items()}
    assert is_enough == {2: False, 3: False, 4: True, 5: True}
    assert rows[4]["planned"] == pytest.approx(2.0)  # the highest utilisation after balancing
    assert rows[4]["static_hash"] >= rows[4]["best_possible"]
    # e1 is above the mark, so it counts as saturated: it may have more work than its load shows.
    assert capacity["saturated"] == ["e1"]
    assert capacity["lower_bound"]


async def test_lasting_event_loop_lag_makes_the_capacity_estimate_a_lower_bound(api: ApiClient):
    """Such lag marks an executor as saturated, so the real demand is higher than measured."""
    ns_path = await create_uneven_namespace(api)
    assert not (await api.get(f"{ns_path}/balance/capacity")).body["lower_bound"]
    await report_lasting_event_loop_lag(api, ns_path, "e1")
    capacity = (await api.get(f"{ns_path}/balance/capacity")).body
    assert (capacity["lower_bound"], capacity["saturated"]) == (True, ["e1"])
    assert (await api.get(f"{ns_path}/balance")).body["saturated"] == ["e1"]
    # Without a range, the table has the fleet sizes around the current 3.
    assert [row["executors"] for row in capacity["table"]] == [1, 2, 3, 4, 5]
    assert (capacity["high_mark"], capacity["needed"]) == (None, None)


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


async def test_balance_explains_why_the_balancer_does_not_run(api: ApiClient):
    balance = (await api.get(f"{await create_uneven_namespace(api)}/balance")).body
    assert balance["skipped_why"] == "the balancer is off"


async def test_dry_run_mode_records_decisions_and_moves_nothing(api: ApiClient, node: Node):
    ns_path = await create_uneven_namespace(api, interval_s=0.05, move_budget_ratio=1.0)
    # A pass before the first loads would add a decision by count.
    await api.request("PATCH", ns_path, {"policy": {"balancer": {"mode": "dry_run"}}})
    before = await get_owners(api, ns_path)
    skip_balancer_warm_up(node, ns_path)
    history = await api.get_until(f"{ns_path}/balance/history", lambda body: body["decisions"])
    (decision,) = history["decisions"]
    # The decision's effect has not been measured yet, so it has no `realised` result.
    assert (decision["dry_run"], decision["effect"], decision["realised"]) == (
        True,
        "pending",
        None,
    )
    assert decision["hottest_predicted"] < decision["hottest_before"] == 6.0
    assert history["passes"][0]["decision"] == decision["id"]
    details = (await api.get(f"{ns_path}/balance/decisions/{decision['id']}")).body
    # Planning again from the recorded inputs gives the same plan.
    assert details["replayed"] is True
    assert [member["executor"] for member in details["executors"]] == list(EXECUTORS)
    assert details["plan"]["moves"] == decision["moves"] == len(details["plan"]["moved"])
    assert await get_owners(api, ns_path) == before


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


async def test_only_one_simulation_runs_at_a_time():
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
    await until(lambda: accepts_a_simulation(worker))


async def accepts_a_simulation(worker: PlanWorker) -> bool:
    try:
        return await worker.run_in_thread(lambda: True)
    except BusyError:
        return False
