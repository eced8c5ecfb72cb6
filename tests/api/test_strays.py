"""The leader reports stray shards: those that an executor lists in heartbeats but does not own.

Every stray counts in the metric `shards_held_astray`. If its real owner reports it too, it is also
*double-owned*.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. The executors are simulated by their requests.
"""

import asyncio
import itertools
from typing import Any

import pytest

from tests.api.background import in_background
from tests.api.client import ApiClient, namespace_name
from tests.api.scraping import scrape_metrics
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

INTERVAL_S = 0.1


async def create_handed_off_shard(api: ApiClient) -> tuple[str, int, int]:
    """Hand the shard "a" from e1 to e2. Return the namespace's path and the old and new epochs."""
    ns_path = await api.create_namespace(lease_ttl_s=60, heartbeat_interval_s=INTERVAL_S)
    await api.join(ns_path, "e1")
    old_epoch = (await api.look_up_owner(ns_path, "a"))["epoch"]
    await api.join(ns_path, "e2")
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    assert await api.acknowledge_releases(ns_path, "e1") == 1
    new_epoch = (await api.look_up_owner(ns_path, "a"))["epoch"]
    return ns_path, old_epoch, new_epoch


async def keep_reporting(api: ApiClient, ns_path: str, reports: dict[str, Any]) -> None:
    """Send heartbeats until cancelled. `reports` has the `shards` that each executor lists."""
    for sequence in itertools.count(2):
        for executor, shards in reports.items():
            assert (await api.heartbeat(ns_path, executor, sequence, shards=shards)).status == 200
        await asyncio.sleep(INTERVAL_S)


async def get_gauge(api: ApiClient, ns_path: str, name: str) -> float | None:
    return (await scrape_metrics(api)).value(name, namespace=namespace_name(ns_path))


async def wait_for_gauge(api: ApiClient, ns_path: str, name: str, value: float) -> None:
    async def has_value() -> bool:
        return await get_gauge(api, ns_path, name) == value

    await until(has_value)


@pytest.mark.heavy
async def test_running_a_released_shard_raises_a_metric_and_an_event(api: ApiClient):
    ns_path, old_epoch, new_epoch = await create_handed_off_shard(api)
    events_path = f"{ns_path}/events?kind=shard_double_owned"
    reports = {"e1": {"a": {"epoch": old_epoch}}, "e2": {"a": {"epoch": new_epoch}}}
    async with in_background(keep_reporting(api, ns_path, reports)):
        (event,) = (await api.get_until(events_path, lambda page: page["events"]))["events"]
        # The event names the former owner in `executor` and the real owner in `target`.
        assert (event["shard"], event["executor"], event["target"]) == ("a", "e1", "e2")
        assert event["detail"] == f"held under epoch {old_epoch}"
        await wait_for_gauge(api, ns_path, "shards_double_owned", value=1)
        await wait_for_gauge(api, ns_path, "shards_held_astray", value=1)
        # Assignments do not change.
        assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"

        reports["e1"] = {}  # e1 finally stops the shard
        await wait_for_gauge(api, ns_path, "shards_double_owned", value=0)
    assert len((await api.get(events_path)).body["events"]) == 1


async def test_a_stray_that_no_other_executor_reports_is_not_double_owned(api: ApiClient):
    ns_path, _, _ = await create_handed_off_shard(api)
    reports = {"e1": {"unknown-key": {"epoch": 1}}, "e2": {}}
    async with in_background(keep_reporting(api, ns_path, reports)):
        await wait_for_gauge(api, ns_path, "shards_held_astray", value=1)
        assert await get_gauge(api, ns_path, "shards_double_owned") == 0


async def test_a_shard_that_only_its_new_owner_reports_is_no_stray(api: ApiClient):
    ns_path, _, new_epoch = await create_handed_off_shard(api)
    reports = {"e1": {}, "e2": {"a": {"epoch": new_epoch}}}
    async with in_background(keep_reporting(api, ns_path, reports)):
        await asyncio.sleep(8 * INTERVAL_S)  # gives the leader several reports to judge
        assert await get_gauge(api, ns_path, "shards_held_astray") == 0
