"""The leader reports stray shards: those that an executor lists in heartbeats but does not own.

Every stray counts in the metric `shards_held_astray`. If its real owner reports it too, it is also
*double-owned*. The executors are simulated by requests to a real node.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.acknowledge_releases` acknowledges an executor's pending stops, and returns their
number.
"""

import asyncio
from typing import Any

import pytest

from tests.api.client import ApiClient, namespace_name
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

INTERVAL_S = 0.1


async def create_handed_off_shard(api: ApiClient) -> tuple[str, int, int]:
    """Hand the shard "a" from e1 to e2. Return the namespace's path and the old and new epochs."""
    ns_path = await api.create_namespace(lease_ttl_s=5, heartbeat_interval_s=INTERVAL_S)
    await api.join(ns_path, "e1")
    old_epoch = (await api.look_up_owner(ns_path, "a"))["epoch"]
    await api.join(ns_path, "e2")
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    assert await api.acknowledge_releases(ns_path, "e1") == 1
    new_epoch = (await api.look_up_owner(ns_path, "a"))["epoch"]
    return ns_path, old_epoch, new_epoch


async def keep_heartbeating(api: ApiClient, ns_path: str, held: dict[str, dict[str, Any]]) -> None:
    """Send heartbeats with both executors' shards until cancelled."""
    sequence = 1
    while True:
        sequence += 1
        for executor, shards in held.items():
            assert (await api.heartbeat(ns_path, executor, sequence, shards=shards)).status == 200
        await asyncio.sleep(INTERVAL_S)


async def gauge(api: ApiClient, ns_path: str, name: str) -> float:
    text = (await api.get("/metrics")).text
    line = f'shard_coordinator_{name}{{namespace="{namespace_name(ns_path)}"}} '
    return float(text.partition(line)[2].partition("\n")[0])


async def test_running_a_released_shard_raises_a_metric_and_an_event(api: ApiClient):
    ns_path, old_epoch, new_epoch = await create_handed_off_shard(api)
    held = {"e1": {"a": {"epoch": old_epoch}}, "e2": {"a": {"epoch": new_epoch}}}
    heartbeat_task = asyncio.ensure_future(keep_heartbeating(api, ns_path, held))
    try:

        async def get_double_owner_events() -> Any:
            page = await api.get(f"{ns_path}/events?kind=shard_double_owned")
            return page.body["events"]

        (entry,) = await until(get_double_owner_events)
        # The event names the former owner in `executor` and the real owner in `target`.
        assert (entry["shard"], entry["executor"], entry["target"]) == ("a", "e1", "e2")
        assert entry["detail"] == f"held under epoch {old_epoch}"
        assert await gauge(api, ns_path, "shards_double_owned") == 1.0
        assert await gauge(api, ns_path, "shards_held_astray") == 1.0
        # Assignments do not change.
        assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
        held["e1"] = {}  # e1 finally stops the shard

        async def is_over() -> bool:
            return await gauge(api, ns_path, "shards_double_owned") == 0.0

        await until(is_over)
    finally:
        heartbeat_task.cancel()
    assert len((await api.get(f"{ns_path}/events?kind=shard_double_owned")).body["events"]) == 1


async def test_stray_shard_without_a_second_holder_is_reported(api: ApiClient):
    ns_path, _, _ = await create_handed_off_shard(api)
    heartbeat_task = asyncio.ensure_future(
        keep_heartbeating(api, ns_path, {"e1": {"b": {"epoch": 1}}, "e2": {}})
    )
    try:

        async def is_reported() -> bool:
            return await gauge(api, ns_path, "shards_held_astray") == 1.0

        await until(is_reported)
        assert await gauge(api, ns_path, "shards_double_owned") == 0.0
    finally:
        heartbeat_task.cancel()


async def test_a_handoff_in_time_raises_no_alarm(api: ApiClient):
    ns_path, _, new_epoch = await create_handed_off_shard(api)
    heartbeat_task = asyncio.ensure_future(
        keep_heartbeating(api, ns_path, {"e1": {}, "e2": {"a": {"epoch": new_epoch}}})
    )
    try:
        await asyncio.sleep(8 * INTERVAL_S)
        assert await gauge(api, ns_path, "shards_held_astray") == 0.0
    finally:
        heartbeat_task.cancel()
