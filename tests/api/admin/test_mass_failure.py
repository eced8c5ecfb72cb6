"""The routes that show and end a mass failure.

When many executors fall silent at once, the leader raises an alarm and pauses failover (state
`holding`), so their shards stay assigned. An operator's `proceed` lets the failover go ahead. `api`
is a client of a real node that the tests share, and `ns_path` is the URL path of a new namespace.

In the `outage` fixture, four executors own two shards each, and e1 to e3 have fallen silent.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.api.client import ApiClient, namespace_name
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

LEASE_S = 2.0


@pytest_asyncio.fixture(loop_scope="session")
async def outage(api: ApiClient) -> AsyncIterator[str]:
    """The path of a namespace with an alarm: of four executors, only e4 sends heartbeats."""
    ns_path = await api.create_namespace(
        "fixed", shard_count=8, lease_ttl_s=LEASE_S, heartbeat_interval_s=0.2, initial_hold_s=0.2
    )
    # Together, so that no lease expires before the other two executors count as silent.
    await asyncio.gather(*(api.join(ns_path, name) for name in ("e1", "e2", "e3", "e4")))

    async def send_heartbeats() -> None:
        while (await api.heartbeat(ns_path, "e4", sequence=2)).status == 200:  # noqa: ASYNC110 - periodic
            await asyncio.sleep(0.15)

    async def is_holding() -> bool:
        return bool((await api.get(f"{ns_path}/mass-failure")).body["state"] == "holding")

    heartbeats = asyncio.ensure_future(send_heartbeats())
    try:
        await until(is_holding)
        yield ns_path
    finally:
        heartbeats.cancel()


async def owners(api: ApiClient, ns_path: str) -> set[str]:
    listed = (await api.get(f"{ns_path}/shards")).body["shards"]
    return {shard["executor"] for shard in listed}


async def test_alarm_appears_in_every_status_response(
    api: ApiClient, caplog: pytest.LogCaptureFixture, outage: str
):
    ns_path = outage
    name = namespace_name(ns_path)
    result = (await api.get(f"{ns_path}/mass-failure")).body
    assert (result["silent"], result["total"]) == (3, 4)
    assert sorted(result["executors"]) == ["e1", "e2", "e3"]
    alarm = {
        "namespace": name,
        "alarm": "mass_failure",
        "state": "holding",
        "since": result["since"],
    }
    assert (await api.get(ns_path)).body["alarms"] == [alarm]
    assert alarm in (await api.get("/v1/cluster")).body["alarms"]
    assert (await api.get(f"{ns_path}/balance")).body["skipped"] == "mass_failure"
    (event,) = (await api.get(f"{ns_path}/events?kind=mass_failure_raised")).body["events"]
    assert event["detail"] == "3 of 4 executors are silent"
    metrics = (await api.get("/metrics")).text
    assert f'shard_coordinator_mass_failure{{namespace="{name}"}} 1.0' in metrics
    assert f'shard_coordinator_executors_silent{{namespace="{name}"}}' in metrics
    assert await owners(api, ns_path) == {"e1", "e2", "e3", "e4"}
    assert f"mass_failure_raised namespace={name} silent=3 total=4" in [
        record.getMessage() for record in caplog.get_records("setup") + caplog.records
    ]


async def test_proceed_reassigns_shards_of_unresponsive_executors(api: ApiClient, outage: str):
    ns_path = outage
    preview = (await api.post(f"{ns_path}/mass-failure/proceed?dry_run=true")).body
    assert preview["would"].startswith("fail over 3 unresponsive executors")
    assert preview["shards"] == 6  # three executors with two shards each
    assert (await api.get(f"{ns_path}/mass-failure")).body["state"] == "holding"
    action = {"reason": "rack 4"}
    response = await api.post(
        f"{ns_path}/mass-failure/proceed", action, **{"Idempotency-Key": "k1"}
    )
    assert response.status == 200
    assert (response.body["state"], response.body["by"], response.body["reason"]) == (
        "proceeded",
        "127.0.0.1",
        "rack 4",
    )

    async def is_over() -> bool:
        return (await api.get(f"{ns_path}/mass-failure")).body["state"] == "none"

    await until(is_over)
    assert await owners(api, ns_path) == {"e4"}

    # A retry after the end of the alarm succeeds and records no second event.
    repeated = await api.post(
        f"{ns_path}/mass-failure/proceed", action, **{"Idempotency-Key": "k1"}
    )
    assert (repeated.status, repeated.body["state"]) == (200, "none")
    kinds = [
        event["kind"]
        for event in (await api.get(f"{ns_path}/events")).body["events"]
        if event["kind"].startswith(("mass", "executor_lost"))
    ]
    assert kinds == [
        "mass_failure_raised",
        "mass_failure_proceeded",
        "executor_lost",
        "executor_lost",
        "executor_lost",
        "mass_failure_over",
    ]


async def test_returning_executors_keep_their_shards(api: ApiClient, outage: str):
    ns_path = outage
    before = (await api.get(f"{ns_path}/shards")).body["shards"]

    async def heartbeat_and_check_alarm_is_over() -> bool:
        for name in ("e1", "e2", "e3", "e4"):
            assert (await api.heartbeat(ns_path, name, sequence=5)).status == 200
        return bool((await api.get(f"{ns_path}/mass-failure")).body["state"] == "none")

    await until(heartbeat_and_check_alarm_is_over)
    after = (await api.get(f"{ns_path}/shards")).body["shards"]
    assert [(s["key"], s["executor"], s["epoch"]) for s in after] == [
        (s["key"], s["executor"], s["epoch"]) for s in before
    ]


async def test_deregistration_is_accepted_during_an_alarm(api: ApiClient, outage: str):
    ns_path = outage
    response = await api.request("DELETE", f"{ns_path}/executors/e4?incarnation=e4-a")
    assert response.status == 204
    listed = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert [item["executor"] for item in listed] == ["e1", "e2", "e3"]
    assert (await api.get(f"{ns_path}/mass-failure")).body["state"] == "holding"
    left = (await api.get(f"{ns_path}/events?kind=executor_left")).body["events"]
    assert [event["executor"] for event in left] == ["e4"]


async def test_proceed_without_an_alarm_changes_nothing(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    before = (await api.get(ns_path)).body
    result: dict[str, Any] = (
        await api.post(f"{ns_path}/mass-failure/proceed", {"reason": "x"})
    ).body
    assert (result["state"], result["since"], result["total"]) == ("none", None, 1)
    assert (await api.get(ns_path)).body == before


async def test_unknown_namespace_is_not_found(api: ApiClient):
    assert (await api.get("/v1/namespaces/nowhere/mass-failure")).reason == "namespace_not_found"
    response = await api.post("/v1/namespaces/nowhere/mass-failure/proceed")
    assert response.reason == "namespace_not_found"
    assert (await api.get("/v1/namespaces/nowhere/events")).reason == "namespace_not_found"
