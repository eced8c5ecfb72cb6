"""The routes that show and end a mass failure.

When many executors fall silent at once, the leader raises an alarm and pauses failover (state
`holding`), so their shards stay assigned. An operator's `proceed` lets the failover go ahead.

`api` is a client of a real node that the tests share. Executors are simulated by their requests.
The node has no tokens, so it records the client's address, 127.0.0.1, as the actor (`by`).
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.api.background import in_background
from tests.api.client import ApiClient, namespace_name
from tests.api.scraping import scrape_metrics
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest_asyncio.fixture(loop_scope="session")
async def ns_path(api: ApiClient) -> AsyncIterator[str]:
    """The URL path of a namespace in a mass failure.

    The executors e1 to e4 own two shards each, and only e4 still sends heartbeats.
    """
    ns_path = await api.create_namespace(
        "fixed", shard_count=8, lease_ttl_s=2.0, heartbeat_interval_s=0.2, initial_hold_s=0.2
    )
    # The alarm needs three silent executors. They join together, so that all three count as silent
    # before the first of their leases expires.
    await asyncio.gather(*(api.join(ns_path, name) for name in ("e1", "e2", "e3", "e4")))

    async def keep_e4_alive() -> None:
        while True:
            # A heartbeat renews the lease even if it repeats the last sequence number.
            await api.heartbeat(ns_path, "e4", sequence=2)
            await asyncio.sleep(0.15)

    async with in_background(keep_e4_alive()):
        await api.get_until(f"{ns_path}/mass-failure", lambda body: body["state"] == "holding")
        yield ns_path


async def get_owning_executors(api: ApiClient, ns_path: str) -> set[str]:
    shards = (await api.get(f"{ns_path}/shards")).body["shards"]
    return {shard["executor"] for shard in shards}


async def get_owners_and_epochs(api: ApiClient, ns_path: str) -> dict[str, tuple[str, int]]:
    shards = (await api.get(f"{ns_path}/shards")).body["shards"]
    return {shard["key"]: (shard["executor"], shard["epoch"]) for shard in shards}


@pytest.mark.heavy
async def test_alarm_appears_in_every_status_response(
    api: ApiClient, caplog: pytest.LogCaptureFixture, ns_path: str
):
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
    metrics = await scrape_metrics(api)
    assert metrics.value("mass_failure", namespace=name) == 1
    assert metrics.value("executors_silent", namespace=name) is not None
    assert await get_owning_executors(api, ns_path) == {"e1", "e2", "e3", "e4"}
    # The alarm was raised, and logged, while the fixture was being set up.
    messages = [record.getMessage() for record in caplog.get_records("setup") + caplog.records]
    assert f"mass_failure_raised namespace={name} silent=3 total=4" in messages


@pytest.mark.heavy
async def test_proceed_reassigns_shards_of_unresponsive_executors(api: ApiClient, ns_path: str):
    preview = (await api.post(f"{ns_path}/mass-failure/proceed?dry_run=true")).body
    assert preview["would"].startswith("fail over 3 unresponsive executors")
    assert preview["shards"] == 6  # three executors with two shards each
    assert (await api.get(f"{ns_path}/mass-failure")).body["state"] == "holding"

    path, key = f"{ns_path}/mass-failure/proceed", {"Idempotency-Key": f"proceed {ns_path}"}
    response = await api.post(path, {"reason": "rack 4"}, **key)
    assert (response.status, response.body["state"]) == (200, "proceeded")
    assert (response.body["by"], response.body["reason"]) == ("127.0.0.1", "rack 4")
    await api.get_until(f"{ns_path}/mass-failure", lambda body: body["state"] == "none")
    assert await get_owning_executors(api, ns_path) == {"e4"}

    # A retry after the end of the alarm succeeds and records no second event.
    repeated = await api.post(path, {"reason": "rack 4"}, **key)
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


@pytest.mark.heavy
async def test_returning_executors_keep_their_shards(api: ApiClient, ns_path: str):
    before = await get_owners_and_epochs(api, ns_path)

    async def heartbeat_and_check_alarm_is_over() -> bool:
        for name in ("e1", "e2", "e3", "e4"):
            assert (await api.heartbeat(ns_path, name, sequence=5)).status == 200
        return bool((await api.get(f"{ns_path}/mass-failure")).body["state"] == "none")

    await until(heartbeat_and_check_alarm_is_over)
    assert await get_owners_and_epochs(api, ns_path) == before


@pytest.mark.heavy
async def test_deregistration_is_accepted_during_an_alarm(api: ApiClient, ns_path: str):
    incarnation = (await api.get(f"{ns_path}/executors/e4")).body["incarnation"]
    response = await api.request("DELETE", f"{ns_path}/executors/e4?incarnation={incarnation}")
    assert response.status == 204
    listed = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert [item["executor"] for item in listed] == ["e1", "e2", "e3"]
    assert (await api.get(f"{ns_path}/mass-failure")).body["state"] == "holding"
    left = (await api.get(f"{ns_path}/events?kind=executor_left")).body["events"]
    assert [event["executor"] for event in left] == ["e4"]


async def test_proceed_without_an_alarm_changes_nothing(api: ApiClient):
    healthy_path = await api.create_namespace()
    await api.join(healthy_path, "e1")
    before = (await api.get(healthy_path)).body
    result = (await api.post(f"{healthy_path}/mass-failure/proceed", {"reason": "x"})).body
    assert (result["state"], result["since"], result["total"]) == ("none", None, 1)
    assert (await api.get(healthy_path)).body == before


async def test_unknown_namespace_is_not_found(api: ApiClient):
    assert (await api.get("/v1/namespaces/nowhere/mass-failure")).reason == "namespace_not_found"
    response = await api.post("/v1/namespaces/nowhere/mass-failure/proceed")
    assert response.reason == "namespace_not_found"
    assert (await api.get("/v1/namespaces/nowhere/events")).reason == "namespace_not_found"
