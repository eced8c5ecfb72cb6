"""Operator routes for executors, hosts, shards and the balancer, with dry runs and retries.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. Executors are simulated by requests: `api.join` sends a first heartbeat,
`api.look_up_owner` looks up and so creates a shard, and `api.acknowledge_releases` acknowledges an
executor's pending handoffs. Draining a shard parks it, and declaring one creates it without a
lookup. Status 202 means that an action is accepted but not finished.

An executor's incarnation is `<executor>-a` unless a test names another. `response.reason` is the
error code of a failed request. The node has no tokens, so it records the client's address,
127.0.0.1, as the actor (`by`).
"""

import asyncio
from typing import Any

import pytest

from coordinator.consensus import Overloaded
from coordinator.core.commands import Outcome
from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def create_fleet(api: ApiClient, *keys: str, **policy: Any) -> str:
    """Create a namespace with e1 on host h1, which owns all `keys`, and an empty e2 on h2."""
    ns_path = await api.create_namespace(**policy)
    await api.join(ns_path, "e1", host="h1")
    for key in keys:
        await api.look_up_owner(ns_path, key)
    await api.join(ns_path, "e2", host="h2", zone="z", version="v2", capacity=2.0)
    return ns_path


async def test_executor_list_includes_leader_statistics(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    first, second = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert (first["executor"], first["shards"], first["status"]) == ("e1", 1, "active")
    assert (second["zone"], second["version"], second["capacity"]) == ("z", "v2", 2.0)
    assert 0 <= first["heartbeat_age_s"] < 10
    executor = (await api.get(f"{ns_path}/executors/e1")).body

    # A single executor's view equals its list entry, except that its heartbeat has aged.
    assert executor.pop("heartbeat_age_s") >= first.pop("heartbeat_age_s")
    assert first == executor


async def test_executors_filter_by_host_and_status(api: ApiClient):
    ns_path = await create_fleet(api)
    await api.post(f"{ns_path}/executors/e2/cordon")

    async def names(query: str) -> list[str]:
        listed = (await api.get(f"{ns_path}/executors?{query}")).body["executors"]
        return [record["executor"] for record in listed]

    assert await names("host=h1") == ["e1"]
    assert await names("status=cordoned") == ["e2"]
    assert await names("host=h1&status=cordoned") == []
    assert (await api.get(f"{ns_path}/executors?status=odd")).reason == "invalid"
    assert (await api.get(f"{ns_path}/executors?host=a%20b")).reason == "invalid"


async def test_drain_reports_progress_until_drained(api: ApiClient):
    ns_path = await create_fleet(api, "a", "b")
    submitted = await api.post(f"{ns_path}/executors/e1/drain", {"reason": "kernel"})
    assert submitted.status == 202
    drain = submitted.body
    assert (drain["target"], drain["state"], drain["shards_left"]) == ("executor/e1", "draining", 2)
    assert (drain["reason"], drain["by"]) == ("kernel", "127.0.0.1")
    repeated = await api.post(f"{ns_path}/executors/e1/drain", {"reason": "other"})
    assert (repeated.body["id"], repeated.body["reason"]) == (drain["id"], "kernel")
    released = 0
    while released < 2:
        released += await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    response = (await api.get(f"{ns_path}/drains/{drain['id']}")).body
    assert (response["state"], response["shards_left"], response["shards_moved"]) == (
        "drained",
        0,
        2,
    )
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "drained"
    assert (await api.look_up_owner(ns_path, "new"))["executor"] == "e2"


async def test_an_undrained_executor_is_used_again(api: ApiClient):
    ns_path = await create_fleet(api)
    drain = (await api.post(f"{ns_path}/executors/e1/drain")).body
    assert drain["state"] == "drained"
    assert (await api.post(f"{ns_path}/executors/e1/undrain")).body["status"] == "active"
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []
    response = await api.get(f"{ns_path}/drains/{drain['id']}")
    assert (response.status, response.reason) == (404, "drain_not_found")


async def test_blocked_drain_reports_the_reason(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    drain = (await api.post(f"{ns_path}/executors/e1/drain", {"force": True})).body
    # `force` skips the overload check, but there is still no other executor for the shard.
    assert drain["state"] == "blocked"
    assert drain["blocked"] == [{"key": "a", "reason": "no_target"}]


async def test_a_pinned_shard_blocks_the_drain_of_its_executor(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    await api.post(f"{ns_path}/shards/a/pin", {"executor": "e1"})
    drain = (await api.post(f"{ns_path}/executors/e1/drain")).body
    assert drain["blocked"] == [{"key": "a", "reason": "pinned"}]


async def test_a_host_is_drained_for_executors_present_and_future(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    drain = (await api.post(f"{ns_path}/hosts/h1/drain")).body
    assert (drain["target"], drain["shards_left"]) == ("host/h1", 1)
    await api.join(ns_path, "e3", host="h1")
    assert (await api.get(f"{ns_path}/executors/e3")).body["status"] == "drained"
    response = (await api.post(f"{ns_path}/hosts/h1/undrain")).body
    assert response == {
        "host": "h1",
        "status": "active",
        "drain": None,
        "cordon": None,
        "executors": ["e1", "e3"],
    }


async def test_host_without_executors_accepts_actions(api: ApiClient):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/hosts/h9/cordon")).body["status"] == "cordoned"
    await api.join(ns_path, "e1", host="h9")
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "cordoned"
    assert (await api.post(f"{ns_path}/hosts/h9/uncordon")).body["status"] == "active"
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "active"


async def test_a_cordoned_executor_keeps_its_shards_and_gets_no_new_ones(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    assert (await api.post(f"{ns_path}/executors/e1/cordon")).body["status"] == "cordoned"
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    assert {(await api.look_up_owner(ns_path, f"n{i}"))["executor"] for i in range(4)} == {"e2"}
    assert (await api.post(f"{ns_path}/executors/e1/uncordon")).body["status"] == "active"


@pytest.mark.parametrize("verb", ["drain", "cordon", "evict"])
async def test_actions_for_an_unknown_executor_are_rejected(api: ApiClient, verb: str):
    ns_path = await api.create_namespace()
    response = await api.post(f"{ns_path}/executors/e9/{verb}")
    assert (response.status, response.reason) == (404, "executor_not_found")


async def test_an_evicted_executor_keeps_its_shards_until_its_lease_expires(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    response = await api.post(f"{ns_path}/executors/e1/evict", {"reason": "stuck"})
    assert (response.status, response.body["evicted"], response.body["shards"]) == (202, True, 1)
    assert "warning" not in response.body
    late = await api.heartbeat(ns_path, "e1", sequence=2)
    assert (late.reason, late.body["cause"]) == ("incarnation_closed", "evicted")
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"


async def test_a_forced_eviction_moves_the_shards_at_once_with_a_warning(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    response = await api.post(f"{ns_path}/executors/e1/evict", {"force": True})
    assert response.status == 200
    assert "two owners" in response.body["warning"]
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    assert (await api.get(f"{ns_path}/executors/e1")).reason == "executor_not_found"


async def test_an_eviction_that_names_an_incarnation_spares_the_next_one(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    incarnation = (await api.get(f"{ns_path}/executors/e1")).body["incarnation"]
    assert (
        await api.heartbeat(ns_path, "e1", sequence=1, incarnation="e1-b", joining=True)
    ).status == 200

    # e1 has restarted as e1-b, so the eviction of its old incarnation is rejected.
    late = await api.post(
        f"{ns_path}/executors/e1/evict", {"incarnation": incarnation, "force": True}
    )
    assert (late.status, late.reason) == (409, "conflict")
    assert "e1-b" in late.body["detail"]
    assert (await api.heartbeat(ns_path, "e1", sequence=2, incarnation="e1-b")).status == 200

    # An eviction that names the current incarnation takes effect.
    named = await api.post(f"{ns_path}/executors/e1/evict", {"incarnation": "e1-b"})
    assert named.status in {200, 202}
    rejected = await api.heartbeat(ns_path, "e1", sequence=3, incarnation="e1-b")
    assert rejected.body["cause"] == "evicted"


async def test_an_eviction_retried_after_the_executor_has_gone_still_succeeds(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    key = {"Idempotency-Key": f"evict-{namespace_name(ns_path)}"}
    for _ in range(2):
        response = await api.post(f"{ns_path}/executors/e1/evict", {"force": True}, **key)
        assert (response.status, response.body["evicted"]) == (200, True)
    assert (await api.post(f"{ns_path}/executors/e1/evict")).reason == "executor_not_found"


async def test_an_eviction_repeated_with_an_idempotency_key_spares_the_next_incarnation(
    api: ApiClient,
):
    ns_path = await create_fleet(api, "a")
    action = (f"{ns_path}/executors/e1/evict", {"force": True})
    assert (await api.post(*action, **{"Idempotency-Key": f"k{ns_path}"})).status == 200
    assert (
        await api.heartbeat(ns_path, "e1", sequence=1, incarnation="e1-b", joining=True)
    ).status == 200
    repeated = await api.post(*action, **{"Idempotency-Key": f"k{ns_path}"})
    assert repeated.status in {200, 202}
    assert (await api.heartbeat(ns_path, "e1", sequence=2, incarnation="e1-b")).status == 200


async def test_shard_shows_its_assignment_cause(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["state"], shard["executor"], shard["host"]) == ("owned", "e1", "h1")
    # `why` is the cause of the assignment, and `next_why` that of a handoff in progress.
    assert (shard["why"], shard["next_why"], shard["previous"]) == ("placed", None, None)
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2", "reason": "test"})
    await api.acknowledge_releases(ns_path, "e1")
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["executor"], shard["why"], shard["previous"]) == ("e2", "operator", "e1")


async def test_shards_are_paged_by_key_without_gap_or_repetition(api: ApiClient):
    ns_path = await api.create_namespace()
    keys = sorted([f"k{i}" for i in range(23)] + ["a/b", "ä"])
    await api.post(f"{ns_path}/shards", {"keys": keys})
    seen: list[str] = []
    page, pages = "", 0
    while True:
        response = (await api.get(f"{ns_path}/shards?limit=10{page}")).body
        assert response["total"] == 25
        seen += [shard["key"] for shard in response["shards"]]
        pages += 1
        if response["next_page"] is None:
            break
        page = f"&page={response['next_page']}"
    assert (seen, pages) == (keys, 3)


async def test_shards_are_paged_heaviest_first(api: ApiClient):
    ns_path = await create_fleet(api, "a", "b", "c")
    held = {key: {"epoch": (await api.look_up_owner(ns_path, key))["epoch"]} for key in "abc"}
    for load, key in enumerate("abc"):
        held[key]["load"] = float(load)
    await api.heartbeat(ns_path, "e1", sequence=2, shards=held)
    await api.post(f"{ns_path}/shards", {"keys": ["unmeasured"]})
    first = (await api.get(f"{ns_path}/shards?sort=load&limit=2")).body
    assert [(s["key"], s["load"]) for s in first["shards"]] == [("c", 2.0), ("b", 1.0)]
    rest = (await api.get(f"{ns_path}/shards?sort=load&limit=2&page={first['next_page']}")).body
    assert [s["key"] for s in rest["shards"]] == ["a", "unmeasured"]
    assert rest["next_page"] is None


async def test_shards_filter_by_owner_and_state(api: ApiClient):
    ns_path = await create_fleet(api, "a", "b")
    await api.post(f"{ns_path}/shards/b/drain")

    async def keys(query: str) -> list[str]:
        return [s["key"] for s in (await api.get(f"{ns_path}/shards?{query}")).body["shards"]]

    assert await keys("executor=e1") == ["a", "b"]
    assert await keys("executor=e2") == []
    assert await keys("state=releasing") == ["b"]
    assert await keys("executor=e1&state=owned") == ["a"]
    for query in ("state=odd", "sort=odd", "limit=0", "limit=1001", "page=%21", "executor=-"):
        assert (await api.get(f"{ns_path}/shards?{query}")).reason == "invalid", query
    # "YQ" encodes the key "a": a page token for the order by key, not by load.
    assert (await api.get(f"{ns_path}/shards?sort=load&page=YQ")).reason == "invalid"


async def test_a_parked_shard_is_stopped_and_placed_again_when_undrained(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    parking = await api.post(f"{ns_path}/shards/a/drain", {"reason": "poison"})
    assert (parking.status, parking.body["state"], parking.body["parked"]) == (
        202,
        "releasing",
        "poison",
    )
    await api.acknowledge_releases(ns_path, "e1")
    parked = (await api.post(f"{ns_path}/shards/a/drain")).body
    assert (parked["state"], parked["executor"], parked["parked"]) == ("parked", None, "poison")
    await api.post(f"{ns_path}/shards/a/undrain")
    assert (await api.look_up_owner(ns_path, "a"))["state"] == "owned"
    # `parked` holds the reason for the park, and is None once the shard is unparked.
    assert (await api.get(f"{ns_path}/shards/a")).body["parked"] is None


async def test_pin_moves_the_shard_and_rejects_other_moves(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    pinned = await api.post(f"{ns_path}/shards/a/pin", {"executor": "e2", "reason": "ssd"})
    assert (pinned.status, pinned.body["pinned"]) == (202, "e2")
    await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.reason) == (409, "conflict")
    unpinned = await api.post(f"{ns_path}/shards/a/unpin")
    assert (unpinned.status, unpinned.body["pinned"]) == (200, None)


@pytest.mark.parametrize(
    ("verb", "body"),
    [
        ("drain", {}),
        ("undrain", {}),
        ("unpin", {}),
        ("pin", {"executor": "e1"}),
        ("move", {"to": "e1"}),
    ],
)
async def test_actions_for_an_unknown_shard_are_rejected(
    api: ApiClient, verb: str, body: dict[str, str]
):
    ns_path = await create_fleet(api)
    response = await api.post(f"{ns_path}/shards/nowhere/{verb}", body)
    assert (response.status, response.reason) == (404, "shard_not_found")


@pytest.mark.parametrize(("verb", "field"), [("pin", "executor"), ("move", "to")])
async def test_unknown_target_executor_is_rejected(api: ApiClient, verb: str, field: str):
    ns_path = await create_fleet(api, "a")
    assert (
        await api.post(f"{ns_path}/shards/a/{verb}", {field: "e9"})
    ).reason == "executor_not_found"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {field: "-"})).reason == "invalid"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {})).reason == "invalid"
    assert (await api.request("POST", f"{ns_path}/shards/a/{verb}")).reason == "invalid"


async def test_move_to_a_closed_executor_or_of_a_parked_shard_is_rejected(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    await api.post(f"{ns_path}/executors/e2/cordon")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})).reason == "conflict"
    await api.post(f"{ns_path}/shards/a/drain")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})).reason == "shard_parked"


async def test_move_to_the_current_owner_is_a_no_op(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.body["state"]) == (200, "owned")


async def test_declaring_counts_only_new_shards(api: ApiClient):
    ns_path = await api.create_namespace()
    first = await api.post(f"{ns_path}/shards", {"keys": ["a", "b", "a"]})
    assert (first.status, first.body["created"], first.body["existing"]) == (201, 2, 0)
    second = await api.post(f"{ns_path}/shards", {"keys": ["b", "c"]})
    assert (second.body["created"], second.body["existing"]) == (1, 1)
    third = await api.post(f"{ns_path}/shards", {"keys": ["b"]})
    assert (third.status, third.body["created"]) == (200, 0)


async def test_declaring_stops_at_the_shard_limit(api: ApiClient):
    ns_path = await api.create_namespace(max_shards=2)
    await api.post(f"{ns_path}/shards", {"keys": ["a", "b"]})
    response = await api.post(f"{ns_path}/shards", {"keys": ["c"]})
    assert (response.status, response.reason) == (429, "quota_exceeded")
    await api.join(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/c/owner")).reason == "quota_exceeded"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 2


@pytest.mark.parametrize("keys", [[], [""], ["a\n"], ["k" * 257], [1], "a", None])
async def test_bad_keys_are_not_declared(api: ApiClient, keys: object):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/shards", {"keys": keys})).reason == "invalid"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0


async def test_a_fixed_namespace_rejects_declaring_and_retiring_shards(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    assert (await api.post(f"{ns_path}/shards", {"keys": ["2"]})).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/1")).reason == "conflict"


async def test_retired_shard_is_deleted_after_release(api: ApiClient):
    ns_path = await create_fleet(api, "a")

    # With both executors cordoned, "idle" gets no owner and is deleted at once.
    await api.post(f"{ns_path}/executors/e1/cordon")
    await api.post(f"{ns_path}/executors/e2/cordon")
    await api.post(f"{ns_path}/shards", {"keys": ["idle"]})
    assert (await api.request("DELETE", f"{ns_path}/shards/idle")).status == 204

    # An owned shard is deleted only after its owner has stopped it.
    response = await api.request("DELETE", f"{ns_path}/shards/a")
    assert (response.status, response.body["retiring"]) == (202, True)
    await api.acknowledge_releases(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/a")).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/a")).reason == "shard_not_found"


async def test_balance_reports_spread_and_its_lower_bound(api: ApiClient):
    ns_path = await create_fleet(api, "a", "b", "c")
    held = {}
    for load, key in ((3.0, "a"), (1.0, "b"), (1.0, "c")):
        held[key] = {"epoch": (await api.look_up_owner(ns_path, key))["epoch"], "load": load}
    await api.heartbeat(ns_path, "e1", sequence=2, shards=held)
    result = (await api.get(f"{ns_path}/balance")).body
    # e1 has all the load, 3 + 1 + 1, and the default capacity of 1. With e2, the capacity is 3.
    total_load = pytest.approx(5.0)  # weighted sums have rounding error
    assert (result["hottest_executor"], result["hottest"], result["coldest"]) == (
        "e1",
        total_load,
        0.0,
    )
    assert result["mean"] == pytest.approx(5 / 3)
    assert result["executors"][0] == {
        "executor": "e1",
        "load": total_load,
        "share": pytest.approx(1.0),
        "utilisation": total_load,
        "has_capacity": False,
        "shards": 3,
    }
    assert result["gap"] == pytest.approx(result["spread"] - result["best_possible"])
    assert result["mode"] == "on"


async def test_a_balancer_pass_shows_in_the_status_the_shard_and_the_metrics(api: ApiClient):
    ns_path = await api.create_namespace(
        lease_ttl_s=4,  # the first pass waits for one lease
        heartbeat_interval_s=0.5,
        join_ramp_ratio=1,  # e2 may get its full share at once
        # The next pass replaces `last_pass`, so leave time to read it.
        balancer={"interval_s": 1, "smoothing_horizon_s": 1, "cooldown_s": 60},
    )
    await api.join(ns_path, "e1")
    held = {}
    for key in "abcd":
        held[key] = {"epoch": (await api.look_up_owner(ns_path, key))["epoch"], "load": 1.0}
    await api.join(ns_path, "e2")
    sequence = iter(range(2, 1000))

    async def heartbeat_and_get_pass_with_moves() -> dict[str, Any] | None:
        number = next(sequence)
        await api.heartbeat(ns_path, "e1", number, shards=held)
        await api.heartbeat(ns_path, "e2", number, shards={})
        last = (await api.get(f"{ns_path}/balance")).body["last_pass"]
        return last if last and last["moves"] else None

    last = await until(heartbeat_and_get_pass_with_moves)
    # Two of the four equal shards even out two executors.
    assert last["moves"] == len(last["moved"]) == 2
    assert {(m["source"], m["target"]) for m in last["moved"]} == {("e1", "e2")}
    assert last["moved_load"] == pytest.approx(2.0)
    assert last["spread_after"] < last["spread_before"]

    # A pass is reported before its moves are committed.
    async def get_shard_if_moving() -> dict[str, Any] | None:
        shard: dict[str, Any] = (await api.get(f"{ns_path}/shards/{last['moved'][0]['key']}")).body
        return shard if shard["next"] else None

    moving_shard = await until(get_shard_if_moving)
    assert (moving_shard["next_why"], moving_shard["next"]) == ("balance", "e2")
    assert 0 < moving_shard["cooldown_left_s"] <= 60
    metrics = (await api.get("/metrics")).text
    name = namespace_name(ns_path)
    assert f'shard_coordinator_moves_total{{namespace="{name}",reason="balance"}} 2.0' in metrics


async def test_actions_in_an_unknown_namespace_are_rejected(api: ApiClient):
    for path in ("executors/e/drain", "hosts/h/drain", "shards/a/drain", "balance/pause"):
        response = await api.post(f"/v1/namespaces/nowhere/{path}")
        assert (response.status, response.reason) == (404, "namespace_not_found")
    for path in ("executors", "executors/e", "drains", "drains/d", "shards", "shards/a", "balance"):
        response = await api.get(f"/v1/namespaces/nowhere/{path}")
        assert (response.status, response.reason) == (404, "namespace_not_found")
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/executors/e9")).reason == "executor_not_found"
    assert (await api.get(f"{ns_path}/drains/d-9")).reason == "drain_not_found"


async def test_anonymous_actor_must_be_an_ip_address(api: ApiClient):
    ns_path = await api.create_namespace()
    # Without tokens, the actor is the client's address, which a follower forwards in this header.
    result = await api.post(f"{ns_path}/hosts/a/drain", **{"X-Forwarded-Caller": "10.1.2.3"})
    assert result.body["by"] == "10.1.2.3"
    response = await api.post(f"{ns_path}/hosts/b/drain", **{"X-Forwarded-Caller": "root; rm -rf"})
    assert response.body["by"] == "127.0.0.1"


async def test_a_paused_balancer_reports_actor_reason_and_expiry(api: ApiClient):
    ns_path = await create_fleet(api)
    paused = (
        await api.post(f"{ns_path}/balance/pause", {"reason": "exam", "expires_in_s": 60})
    ).body
    assert (paused["paused"], paused["paused_reason"], paused["skipped"]) == (
        True,
        "exam",
        "paused",
    )
    assert paused["pause"]["by"] == "127.0.0.1"
    assert paused["pause"]["until"] > paused["pause"]["since"]
    resumed = (await api.post(f"{ns_path}/balance/resume")).body
    assert (resumed["paused"], resumed["pause"]) == (False, None)


async def test_pause_expires_and_an_invalid_duration_is_rejected(api: ApiClient):
    ns_path = await create_fleet(api)
    await api.post(f"{ns_path}/balance/pause", {"expires_in_s": 0.05})
    await asyncio.sleep(0.1)
    assert not (await api.get(f"{ns_path}/balance")).body["paused"]
    for invalid in (0, -1, 30 * 86_400 + 1, "1"):
        assert (
            await api.post(f"{ns_path}/balance/pause", {"expires_in_s": invalid})
        ).reason == "invalid"


@pytest.mark.parametrize(
    ("method", "path", "body", "unchanged"),
    [
        ("POST", "/executors/e1/drain", {}, "/drains"),
        ("POST", "/executors/e1/undrain", {}, "/drains"),
        ("POST", "/executors/e1/cordon", {}, "/executors?status=cordoned"),
        ("POST", "/executors/e1/uncordon", {}, "/executors?status=cordoned"),
        ("POST", "/executors/e1/evict", {"force": True}, "/shards"),
        ("POST", "/hosts/h1/drain", {}, "/drains"),
        ("POST", "/hosts/h1/undrain", {}, "/drains"),
        ("POST", "/hosts/h1/cordon", {}, "/executors?status=cordoned"),
        ("POST", "/hosts/h1/uncordon", {}, "/executors?status=cordoned"),
        ("POST", "/shards/a/drain", {}, "/shards"),
        ("POST", "/shards/a/undrain", {}, "/shards"),
        ("POST", "/shards/a/pin", {"executor": "e2"}, "/shards"),
        ("POST", "/shards/a/unpin", {}, "/shards"),
        ("POST", "/shards/a/move", {"to": "e2"}, "/shards"),
        ("POST", "/shards", {"keys": ["z"]}, "/shards"),
        ("DELETE", "/shards/a", None, "/shards"),
        ("POST", "/balance/pause", {}, ""),
        ("POST", "/balance/resume", {}, ""),
        ("PATCH", "", {"policy": {"lease_ttl_s": 30}}, ""),
    ],
)
async def test_dry_run_describes_the_action_and_changes_nothing(
    api: ApiClient, method: str, path: str, body: Any, unchanged: str
):
    """`unchanged` is the path of a view that must be the same before and after the dry run."""
    ns_path = await create_fleet(api, "a")
    before = (await api.get(ns_path)).body["cursor"]
    current = (await api.get(ns_path + unchanged)).body
    response = await api.request(method, f"{ns_path}{path}?dry_run=true", body)
    assert response.status == 200, response.raw
    assert response.body["dry_run"]
    # `would` describes the action in a sentence. An unchanged cursor shows that nothing changed.
    assert response.body["would"]
    assert (await api.get(ns_path)).body["cursor"] == before
    after = (await api.get(ns_path + unchanged)).body

    # Ignore the fields that change with time alone.
    for volatile in ("heartbeat_age_s", "cooldown_left_s"):
        for table in (current, after):
            for rows in table.values():
                for row in rows if isinstance(rows, list) else []:
                    row.pop(volatile, None)
    assert after == current


async def test_a_dry_run_of_a_namespace_action_changes_nothing(api: ApiClient):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    created = await api.request("PUT", f"{ns_path}-b?dry_run=true", {"kind": "open"})
    assert created.body["creates"]
    assert (await api.get(f"{ns_path}-b")).reason == "namespace_not_found"
    assert (await api.request("DELETE", f"{ns_path}?confirm={name}&dry_run=true")).body["dry_run"]
    assert (await api.get(ns_path)).status == 200


async def test_dry_run_returns_the_same_error_as_the_action(api: ApiClient):
    ns_path = await create_fleet(api, "a")
    response = await api.post(f"{ns_path}/shards/a/move?dry_run=true", {"to": "e9"})
    assert response.reason == "executor_not_found"
    assert (await api.post(f"{ns_path}/shards/a/unpin?dry_run=maybe")).reason == "invalid"
    assert (await api.post(f"{ns_path}/shards/a/unpin?dryrun=true")).reason == "invalid"


async def test_idempotency_key_applies_an_action_once(api: ApiClient):
    ns_path = await create_fleet(api)
    key = {"Idempotency-Key": f"drain {ns_path}"}
    first = await api.post(f"{ns_path}/executors/e1/drain", {"reason": "x"}, **key)
    repeated = await api.post(f"{ns_path}/executors/e1/drain", {"reason": "x"}, **key)
    assert (repeated.status, repeated.body["id"]) == (first.status, first.body["id"])
    await api.post(f"{ns_path}/executors/e1/undrain")
    # A retry after the undrain refers to the first drain, which is gone. It starts no new one.
    late = await api.post(f"{ns_path}/executors/e1/drain", {"reason": "x"}, **key)
    assert late.reason == "drain_not_found"
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []


async def test_idempotency_key_replays_a_rejection(api: ApiClient):
    ns_path = await api.create_namespace()
    key = {"Idempotency-Key": f"cordon {ns_path}"}
    assert (await api.post(f"{ns_path}/executors/e1/cordon", **key)).reason == "executor_not_found"
    await api.join(ns_path, "e1")
    assert (await api.post(f"{ns_path}/executors/e1/cordon", **key)).reason == "executor_not_found"
    assert (await api.post(f"{ns_path}/executors/e1/cordon")).status == 200


async def test_idempotency_key_replays_the_201_status(api: ApiClient):
    path, body = "/v1/namespaces/once-only", {"kind": "open"}
    key = {"Idempotency-Key": "create once-only"}
    responses = [await api.request("PUT", path, body, headers=key) for _ in range(2)]
    assert [response.status for response in responses] == [201, 201]
    await api.request("DELETE", f"{path}?confirm=once-only")


@pytest.mark.parametrize(
    ("path", "body"),
    [("e1/drain", {"reason": "y"}), ("e2/drain", {"reason": "x"}), ("e1/cordon", {"reason": "x"})],
)
async def test_idempotency_key_cannot_be_reused_for_another_request(
    api: ApiClient, path: str, body: dict[str, str]
):
    ns_path = await create_fleet(api)
    key = {"Idempotency-Key": f"{path} {ns_path}"}
    await api.post(f"{ns_path}/executors/e1/drain", {"reason": "x"}, **key)
    response = await api.post(f"{ns_path}/executors/{path}", body, **key)
    assert (response.status, response.reason) == (422, "idempotency_key_reused")


async def test_idempotency_key_is_at_most_128_printable_bytes(api: ApiClient):
    ns_path = await create_fleet(api)
    longest = (ns_path + "k" * 128)[:128]
    response = await api.post(f"{ns_path}/executors/e1/uncordon", **{"Idempotency-Key": longest})
    assert response.status == 200
    for key in ("k" * 129, "", "\xe4", "a\tb"):
        response = await api.post(f"{ns_path}/executors/e1/uncordon", **{"Idempotency-Key": key})
        assert response.invalid_field == "Idempotency-Key", key


@pytest.mark.parametrize(
    "data",
    [
        b'{"reason":"a","reason":"b"}',
        b'{"reason":"' + b"r" * 1025 + b'"}',
        b'{"reason":1}',
        b'{"reason":null}',
        b'{"because":"a"}',
        b"[" * 100_000,
        b"[]",
        b"{",
    ],
)
async def test_malformed_action_is_not_applied(api: ApiClient, data: bytes):
    ns_path = await create_fleet(api)
    # The body is cut to the route's limit of 64 KiB, so that its size is not the error.
    response = await api.request("POST", f"{ns_path}/executors/e1/cordon", data=data[: 64 << 10])
    assert (response.status, response.reason) == (422, "invalid")
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "active"


async def test_a_reason_of_1024_characters_is_kept_whole(api: ApiClient):
    ns_path = await create_fleet(api)
    reason = "ä" * 1024
    assert (await api.post(f"{ns_path}/executors/e1/drain", {"reason": reason})).body[
        "reason"
    ] == reason


async def test_an_action_without_a_body_takes_the_defaults(api: ApiClient):
    ns_path = await create_fleet(api)
    assert (await api.request("POST", f"{ns_path}/executors/e1/cordon")).status == 200


async def test_uncommitted_eviction_leaves_the_executor_alive(
    api: ApiClient, node: Node, monkeypatch: pytest.MonkeyPatch
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")

    async def raise_overloaded(*_: object, **__: object) -> Outcome:
        raise Overloaded("full")

    with monkeypatch.context() as patch:
        patch.setattr(node.store, "execute", raise_overloaded)
        response = await api.post(f"{ns_path}/executors/e1/evict", {"reason": "stuck"})
    assert response.status == 429
    assert (await api.heartbeat(ns_path, "e1", sequence=2)).status == 200
