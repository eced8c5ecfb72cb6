"""Operator routes that list, drain, cordon and evict executors and hosts.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
`api.look_up_owner` creates and assigns a shard that is new. Status 202 means that an action is
accepted but not finished. The node has no tokens, so it records the client's address, 127.0.0.1, as
the actor (`by`).
"""

import pytest

from coordinator.consensus import Overloaded
from coordinator.core.commands import Outcome
from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import create_namespace_with_e1_and_e2
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_executor_list_includes_leader_statistics(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.join(ns_path, "e3", zone="z", version="v2", capacity=2.0)
    first, _, third = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert (first["executor"], first["shards"], first["status"]) == ("e1", 1, "active")
    assert (third["zone"], third["version"], third["capacity"]) == ("z", "v2", 2.0)
    assert 0 <= first["heartbeat_age_s"] < 10
    executor = (await api.get(f"{ns_path}/executors/e1")).body

    # A single executor's view equals its list entry, except that its heartbeat has aged.
    assert executor.pop("heartbeat_age_s") >= first.pop("heartbeat_age_s")
    assert first == executor


async def test_executors_filter_by_host_and_status(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api)
    await api.post(f"{ns_path}/executors/e2/cordon")

    async def list_executors(query: str) -> list[str]:
        listed = (await api.get(f"{ns_path}/executors?{query}")).body["executors"]
        return [record["executor"] for record in listed]

    assert await list_executors("host=h1") == ["e1"]
    assert await list_executors("status=cordoned") == ["e2"]
    assert await list_executors("host=h1&status=cordoned") == []
    assert (await api.get(f"{ns_path}/executors?status=odd")).reason == "invalid"
    assert (await api.get(f"{ns_path}/executors?host=a%20b")).reason == "invalid"


async def test_drain_reports_progress_until_drained(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a", "b"])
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
    drain = (await api.get(f"{ns_path}/drains/{drain['id']}")).body
    assert (drain["state"], drain["shards_left"], drain["shards_moved"]) == ("drained", 0, 2)
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "drained"
    assert (await api.look_up_owner(ns_path, "new"))["executor"] == "e2"


@pytest.mark.parametrize("verb", ["drain", "cordon"])
async def test_the_refusal_at_the_limit_says_how_to_make_room(api: ApiClient, monkeypatch, verb):
    monkeypatch.setattr("coordinator.core.rules.admin.TARGETS_MAX", 1)
    hosts = f"{await api.create_namespace()}/hosts"
    await api.post(f"{hosts}/deleted/{verb}")
    assert f"shardctl executor un{verb}" in (await api.post(f"{hosts}/h1/{verb}")).body["detail"]
    await api.post(f"{hosts}/deleted/un{verb}")
    assert (await api.post(f"{hosts}/h1/{verb}")).status == 200


async def test_an_undrained_executor_is_used_again(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api)
    drain = (await api.post(f"{ns_path}/executors/e1/drain")).body
    assert drain["state"] == "drained"
    assert (await api.post(f"{ns_path}/executors/e1/undrain")).body["status"] == "active"
    assert (await api.get(f"{ns_path}/drains")).body["drains"] == []
    response = await api.get(f"{ns_path}/drains/{drain['id']}")
    assert (response.status, response.reason) == (404, "drain_not_found")
    await api.post(f"{ns_path}/executors/e2/cordon")  # leaves only e1 for a new shard
    assert (await api.look_up_owner(ns_path, "new"))["executor"] == "e1"


async def test_blocked_drain_reports_the_reason(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    drain = (await api.post(f"{ns_path}/executors/e1/drain", {"force": True})).body
    # `force` skips the overload check, but there is still no other executor for the shard.
    assert drain["state"] == "blocked"
    assert drain["blocked"] == [{"key": "a", "reason": "no_target"}]


async def test_a_pinned_shard_blocks_the_drain_of_its_executor(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/shards/a/pin", {"executor": "e1"})
    drain = (await api.post(f"{ns_path}/executors/e1/drain")).body
    assert drain["blocked"] == [{"key": "a", "reason": "pinned"}]


async def test_a_host_is_drained_for_executors_present_and_future(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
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
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    assert (await api.post(f"{ns_path}/executors/e1/cordon")).body["status"] == "cordoned"
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    for new_key in "bcde":
        assert (await api.look_up_owner(ns_path, new_key))["executor"] == "e2"
    assert (await api.post(f"{ns_path}/executors/e1/uncordon")).body["status"] == "active"


@pytest.mark.parametrize("verb", ["drain", "cordon", "evict"])
async def test_actions_for_an_unknown_executor_are_rejected(api: ApiClient, verb: str):
    ns_path = await api.create_namespace()
    response = await api.post(f"{ns_path}/executors/e9/{verb}")
    assert (response.status, response.reason) == (404, "executor_not_found")


async def test_an_evicted_executor_keeps_its_shards_until_its_lease_expires(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/executors/e1/evict", {"reason": "stuck"})
    assert response.status == 202
    assert (response.body["evicted"], response.body["shards"]) == (True, 1)
    assert "warning" not in response.body
    late = await api.heartbeat(ns_path, "e1", sequence=2)
    assert (late.reason, late.body["cause"]) == ("incarnation_closed", "evicted")
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"


async def test_a_forced_eviction_moves_the_shards_at_once_with_a_warning(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/executors/e1/evict", {"force": True})
    assert response.status == 200
    assert "two owners" in response.body["warning"]
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    assert (await api.get(f"{ns_path}/executors/e1")).reason == "executor_not_found"


async def test_an_eviction_that_names_an_incarnation_spares_the_next_one(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    incarnation = (await api.get(f"{ns_path}/executors/e1")).body["incarnation"]
    await api.join(ns_path, "e1", incarnation="e1-b")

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
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    path, key = f"{ns_path}/executors/e1/evict", {"Idempotency-Key": f"evict {ns_path}"}
    assert (await api.post(path, {"force": True}, **key)).status == 200
    await api.join(ns_path, "e1", incarnation="e1-b")
    repeated = await api.post(path, {"force": True}, **key)
    assert repeated.status in {200, 202}
    assert (await api.heartbeat(ns_path, "e1", sequence=2, incarnation="e1-b")).status == 200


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
