"""The routes that show the balancer's status and pause it.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. Executors are simulated by their requests. `hottest` and `coldest` are the highest and
the lowest utilisation, and `skipped` says why the balancer does not run. The node has no tokens, so
it records the client's address, 127.0.0.1, as the actor (`by`).
"""

import asyncio

import pytest

from coordinator.core.controller.controller import Controller, Step
from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import (
    build_shard_report,
    create_uneven_namespace,
    skip_balancer_warm_up,
)
from tests.api.scraping import scrape_metrics

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_balance_reports_spread_and_its_lower_bound(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    report = await build_shard_report(api, ns_path, {"a": 3.0, "b": 1.0, "c": 1.0})
    await api.join(ns_path, "e2", capacity=2.0)
    await api.heartbeat(ns_path, "e1", sequence=2, shards=report)
    balance = (await api.get(f"{ns_path}/balance")).body
    # e1 has all the load. It declares no capacity, which counts as 1, so the fleet's is 3.
    total_load = pytest.approx(5.0)
    assert (balance["hottest_executor"], balance["hottest"]) == ("e1", total_load)
    assert balance["coldest"] == 0.0
    assert balance["mean"] == pytest.approx(5 / 3)
    assert balance["executors"][0] == {
        "executor": "e1",
        "load": total_load,
        "share": pytest.approx(1.0),
        "utilisation": total_load,
        "has_capacity": False,
        "shards": 3,
        "next_shards": 3,
    }
    assert balance["gap"] == pytest.approx(balance["spread"] - balance["best_possible"])
    assert balance["mode"] == "on"


async def test_a_balancer_pass_shows_in_the_status_the_shard_and_the_metrics(
    api: ApiClient, node: Node
):
    ns_path = await api.create_namespace(
        join_ramp_ratio=1,  # e2 may get its full share at once
        # The next pass replaces `last_pass`, so leave time to read it.
        balancer={"interval_s": 60, "cooldown_s": 60},
    )
    await api.join(ns_path, "e1")
    report = await build_shard_report(api, ns_path, dict.fromkeys("abcd", 1.0))
    await api.join(ns_path, "e2")
    await api.heartbeat(ns_path, "e1", sequence=2, shards=report)
    await api.heartbeat(ns_path, "e2", sequence=2, shards={})
    skip_balancer_warm_up(node, ns_path)  # the leader would first collect loads for a lease

    balance = await api.get_until(f"{ns_path}/balance", lambda body: body["last_pass"])
    last_pass = balance["last_pass"]
    # Two of the four equal shards even out two executors.
    assert last_pass["moves"] == len(last_pass["moved"]) == 2
    assert {(move["source"], move["target"]) for move in last_pass["moved"]} == {("e1", "e2")}
    assert last_pass["moved_load"] == pytest.approx(2.0)
    assert last_pass["spread_after"] < last_pass["spread_before"]

    # A pass is reported before its moves are committed. `next` is the target of a shard's handoff,
    # and `next_why` its cause.
    key = last_pass["moved"][0]["key"]
    shard = await api.get_until(f"{ns_path}/shards/{key}", lambda body: body["next"])
    assert (shard["next"], shard["next_why"]) == ("e2", "balance")
    # After a move, the balancer leaves a shard alone for `cooldown_s`.
    assert 0 < shard["cooldown_left_s"] <= 60
    metrics = await scrape_metrics(api)
    assert metrics.value("moves_total", namespace=namespace_name(ns_path), reason="balance") == 2


async def test_a_paused_balancer_reports_actor_reason_and_expiry(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2")
    pause = {"reason": "exam", "expires_in_s": 60}
    paused = (await api.post(f"{ns_path}/balance/pause", pause)).body
    assert paused["paused"] is True
    assert paused["paused_reason"] == "exam"
    assert paused["skipped"] == "paused"
    assert paused["pause"]["by"] == "127.0.0.1"
    assert paused["pause"]["until"] > paused["pause"]["since"]
    resumed = (await api.post(f"{ns_path}/balance/resume")).body
    assert (resumed["paused"], resumed["pause"]) == (False, None)


async def test_a_pause_expires(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2")
    await api.post(f"{ns_path}/balance/pause", {"expires_in_s": 0.05})
    await asyncio.sleep(0.1)
    assert not (await api.get(f"{ns_path}/balance")).body["paused"]


async def test_a_pause_with_an_invalid_duration_is_rejected(api: ApiClient):
    ns_path = await api.create_namespace()
    over_thirty_days_s = 30 * 86_400 + 1
    for invalid in (0, -1, over_thirty_days_s, "1"):
        response = await api.post(f"{ns_path}/balance/pause", {"expires_in_s": invalid})
        assert response.reason == "invalid"


async def test_the_balancer_does_not_run_while_executors_have_different_versions(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", version="v1")
    await api.join(ns_path, "e2", version="v2")
    assert (await api.get(f"{ns_path}/balance")).body["skipped"] == "mixed_versions"


async def test_balance_now_does_not_wait_for_the_namespaces_next_turn(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await create_uneven_namespace(api, mode="on")
    woken: list[str] = []
    monkeypatch.setattr(Controller, "wake", lambda _self, name, _now: woken.append(name))
    monkeypatch.setattr(Controller, "step", lambda _self, _state, now, _ms: Step((), now + 1.0))
    assert (await api.post(f"{ns_path}/balance/now")).status == 200
    assert woken == [namespace_name(ns_path)]
