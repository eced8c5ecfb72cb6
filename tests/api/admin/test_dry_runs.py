"""What a dry run of an operator action predicts, and the check that rejects overloading drains.

In a preview, `shards` and `moved_load` are the number and the load of the shards that would move.
Its `room` describes the executors that would remain, with their mean and highest utilisation
before and after the action. A drain needs `force` if the mean would exceed `room.mark`. That is
the policy's `high_mark`, the highest acceptable utilisation, or else 1.0: the executors' full
capacity. *Headroom* is the utilisation left below the mark.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace.
"""

import pytest

from tests.api.client import ApiClient
from tests.api.namespaces import build_shard_report

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def create_namespace_with_loads(
    api: ApiClient, loads: dict[str, dict[str, float]], high_mark: float | None = None
) -> str:
    """Create executors of capacity 1 on hosts h1, h2, ... `loads` is `{executor: {key: load}}`."""
    balancer = {"mode": "off", "high_mark": high_mark}
    ns_path = await api.create_namespace(balancer=balancer, lease_ttl_s=60)
    hosts = {executor: f"h{number}" for number, executor in enumerate(loads, start=1)}
    for executor, load_by_key in loads.items():
        await api.join(ns_path, executor, host=hosts[executor])
        for key in load_by_key:
            await api.post(f"{ns_path}/shards", {"keys": [key]})
            await api.post(f"{ns_path}/shards/{key}/move", {"to": executor})
    for executor, load_by_key in loads.items():
        report = await build_shard_report(api, ns_path, load_by_key)
        response = await api.heartbeat(
            ns_path, executor, sequence=2, host=hosts[executor], shards=report, capacity=1.0
        )
        assert response.status == 200, response.raw
    return ns_path


async def move_e1_to_host(api: ApiClient, ns_path: str, host: str) -> None:
    """Send the next heartbeat of e1 from another host."""
    assert (await api.heartbeat(ns_path, "e1", sequence=3, host=host)).status == 200


# The total is 0.9: a mean of 0.3 on three executors, and of 0.45 once e1 (on host h1) is drained.
LOADS = {"e1": {"a": 0.3, "b": 0.1}, "e2": {"c": 0.2}, "e3": {"d": 0.3}}


async def test_a_drain_preview_shows_the_moved_load_and_remaining_headroom(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    preview = (await api.post(f"{ns_path}/hosts/h1/drain?dry_run=true")).body
    room = preview["room"]
    # The two shards of e1 would move to the two remaining executors, each of capacity 1.
    assert preview["shards"] == 2
    assert (room["executors"], room["capacity"]) == (2, 2.0)
    assert preview["moved_load"] == pytest.approx(0.4)
    assert room["mean_before"] == pytest.approx(0.3)
    assert room["mean_after"] == pytest.approx(0.45)
    assert room["hottest_before"] == pytest.approx(0.4)
    # The heavier shard goes to the less busy executor.
    assert room["hottest_after"] == pytest.approx(0.5)
    assert (room["hottest_executor"], room["mark"], room["pinned"]) == ("e2", 1.0, 0)
    assert preview["would"] == "drain host h1"
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []


async def test_overloading_drain_requires_force(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS, high_mark=0.4)
    for path in ("executors/e1/drain", "hosts/h1/drain", "executors/e1/drain?dry_run=true"):
        response = await api.post(f"{ns_path}/{path}", {"reason": "kernel"})
        assert (response.status, response.reason) == (409, "would_overload")
        assert response.body["detail"] == (
            "its 2 shards would bring the 2 remaining executors from 30% to 45% of their"
            " capacity, above 40%"
        )
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "active"
    forced = await api.post(f"{ns_path}/executors/e1/drain", {"force": True})
    assert (forced.status, forced.body["state"]) == (202, "draining")
    # Repeating an active drain is accepted.
    assert (await api.post(f"{ns_path}/executors/e1/drain")).status == 202


async def test_idempotent_retry_skips_the_headroom_check(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS, high_mark=0.4)
    # Host h9 is empty at first, so its drain passes the check.
    drain, key = f"{ns_path}/hosts/h9/drain", {"Idempotency-Key": f"drain {ns_path}"}
    assert (await api.request("POST", drain, {}, headers=key)).status in {200, 202}
    assert (await api.post(f"{ns_path}/hosts/h9/undrain")).status == 200
    await move_e1_to_host(api, ns_path, "h9")

    # A new drain would now overload the others, but a retry of the first one is not checked again.
    assert (await api.post(drain)).reason == "would_overload"
    repeated = await api.request("POST", drain, {}, headers=key)
    assert (repeated.status, repeated.reason) == (404, "drain_not_found")  # the drain has ended


async def test_undo_that_restarts_a_drain_checks_headroom(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    await api.post(f"{ns_path}/hosts/h9/drain")
    await api.post(f"{ns_path}/hosts/h9/undrain")
    await move_e1_to_host(api, ns_path, "h9")

    # `orders=true` lists operator actions, of which the newest is the undrain. Undoing it would
    # drain h9, and so e1.
    event = (await api.get(f"{ns_path}/events?orders=true")).body["events"][-1]
    undo = f"{ns_path}/events/{event['id']}/undo"
    preview = (await api.post(f"{undo}?dry_run=true")).body
    # Two shards would move, and two executors would remain.
    assert (preview["shards"], preview["room"]["executors"]) == (2, 2)

    # With the mark below the resulting mean of 0.45, the undo needs `force`.
    await api.request("PATCH", ns_path, {"policy": {"balancer": {"high_mark": 0.4}}})
    for path in (undo, f"{undo}?dry_run=true"):
        response = await api.post(path)
        assert (response.status, response.reason) == (409, "would_overload")
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []
    assert (await api.post(undo, {"force": True})).body["kind"] == "drain_started"
    # A conflict takes precedence over an overload.
    assert (await api.post(undo)).reason == "conflict"


async def test_consecutive_drains_do_not_count_headroom_twice(api: ApiClient):
    loads = {f"e{number}": {f"s{number}": 0.3} for number in (1, 2, 3, 4)}
    ns_path = await create_namespace_with_loads(api, loads)
    responses = [await api.post(f"{ns_path}/executors/e{number}/drain") for number in (1, 2, 3)]
    # The total load of 1.2 fits on three executors and on two, but not on one.
    assert [response.status for response in responses] == [202, 202, 409]
    assert responses[2].reason == "would_overload"


async def test_draining_the_last_executor_requires_force(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, {"e1": {"a": 0.1}})
    response = await api.post(f"{ns_path}/executors/e1/drain")
    assert response.body["detail"] == "no other executor can take its 1 shard"
    # `unplaced` counts the shards that would have nowhere to go.
    preview = await api.post(f"{ns_path}/executors/e1/drain?dry_run=true", {"force": True})
    assert (preview.body["room"]["executors"], preview.body["room"]["unplaced"]) == (0, 1)
    assert preview.body["room"]["hottest_executor"] is None


async def test_an_executor_without_shards_may_always_be_drained(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, {"e1": {}})
    assert (await api.post(f"{ns_path}/executors/e1/drain")).body["state"] == "drained"


async def test_loads_far_above_a_capacity_of_one_are_limited_only_by_a_high_mark(api: ApiClient):
    """The 0.1.0 kit sends a capacity of 1 even if its user gave none.

    Loads this high are evidently in another unit, so the leader ignores that capacity.
    """
    loads = {"e1": {"a": 300.0}, "e2": {"b": 100.0}}
    ns_path = await create_namespace_with_loads(api, loads)
    preview = (await api.post(f"{ns_path}/executors/e1/drain?dry_run=true")).body
    assert (preview["room"]["mark"], preview["moved_load"]) == (None, pytest.approx(300.0))
    marked = await create_namespace_with_loads(api, loads, high_mark=350.0)
    assert (await api.post(f"{marked}/executors/e1/drain")).reason == "would_overload"


async def test_a_drain_preview_counts_pinned_shards(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    await api.post(f"{ns_path}/shards/a/pin", {"executor": "e1"})
    preview = (await api.post(f"{ns_path}/executors/e1/drain?dry_run=true")).body
    assert preview["room"]["pinned"] == 1


async def test_a_move_or_pin_previews_the_load_and_the_targets_utilisation(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    # The shard "a" has a load of 0.3, and would raise the utilisation of e2 from 0.2 to 0.5.
    for path, body in (
        ("shards/a/move", {"to": "e2"}),
        ("shards/a/pin", {"executor": "e2"}),
    ):
        preview = (await api.post(f"{ns_path}/{path}?dry_run=true", body)).body
        assert preview["moved_load"] == pytest.approx(0.3)
        assert preview["target_before"] == pytest.approx(0.2)
        assert preview["target_after"] == pytest.approx(0.5)
    # A pin to the current owner moves nothing.
    pin_preview = (await api.post(f"{ns_path}/shards/a/pin?dry_run=true", {"executor": "e1"})).body
    assert pin_preview["moved_load"] == 0.0
    assert pin_preview["target_after"] == pin_preview["target_before"]


async def test_a_park_or_eviction_previews_the_affected_load(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    # A shard's `drain` route parks it. Its load goes to no executor, so there is no `room`.
    parked = (await api.post(f"{ns_path}/shards/a/drain?dry_run=true")).body
    assert (parked["moved_load"], parked["room"]) == (pytest.approx(0.3), None)
    evicted = (await api.post(f"{ns_path}/executors/e1/evict?dry_run=true")).body
    assert evicted["moved_load"] == pytest.approx(0.4)
    assert evicted["room"]["mean_after"] == pytest.approx(0.45)


async def test_closed_executor_adds_no_headroom(api: ApiClient):
    ns_path = await create_namespace_with_loads(api, LOADS)
    await api.post(f"{ns_path}/executors/e2/cordon")
    preview = (await api.post(f"{ns_path}/executors/e1/drain?dry_run=true")).body
    assert preview["room"]["executors"] == 1
    assert preview["room"]["hottest_executor"] == "e3"
    await api.post(f"{ns_path}/executors/e3/cordon")
    assert (await api.post(f"{ns_path}/executors/e1/drain?dry_run=true")).reason == "would_overload"
