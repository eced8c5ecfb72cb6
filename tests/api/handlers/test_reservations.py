"""An executor that leaves with `back_within_s` has its shards reserved until it returns.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join` and `api.heartbeat` simulate an executor, as the incarnation `<executor>-a`
unless a test names another. A DELETE of the executor deregisters it.
"""

import asyncio

import pytest

from tests.api.client import ApiClient
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="session")

BACK_WITHIN_S = 20.0


async def leave_for_restart(api: ApiClient, ns_path: str) -> None:
    """Let e1, which owns shard a, leave for a restart while e2 stays."""
    await api.join(ns_path, "e1", version="v1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})  # creates the shard
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    await api.join(ns_path, "e2")
    leaving = await api.heartbeat(
        ns_path, "e1", sequence=2, status="leaving", back_within_s=BACK_WITHIN_S, version="v1"
    )
    # Because it will return, it is not drained: it keeps its shard until it deregisters.
    assert leaving.body["status"] == "cordoned"
    response = await api.get(f"{ns_path}/executors/e1/assignments?incarnation=e1-a")
    assert [assignment["state"] for assignment in response.body["assignments"]] == ["run"]
    left = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
    assert left.status == 204


async def test_shards_are_reserved_for_a_restarting_executor(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    # A lookup of a reserved shard must fail at once, and not use its time to wait for an owner.
    monkeypatch.setattr("coordinator.api.handlers.routing.OWNER_WAIT_S", 10 * PATIENCE_S)
    ns_path = await api.create_namespace()
    await leave_for_restart(api, ns_path)
    response = await asyncio.wait_for(api.get(f"{ns_path}/shards/a/owner"), PATIENCE_S)
    assert (response.status, response.reason) == (503, "shard_unassigned")
    assert "e1" in response.body["detail"]

    # Operators see the reservation on the shard and in the list of returning executors.
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["state"], shard["reserved"], shard["executor"]) == ("vacant", "e1", None)
    (returning,) = (await api.get(f"{ns_path}/executors")).body["returning"]
    assert (returning["executor"], returning["version"]) == ("e1", "v1")
    assert (returning["shards"], returning["window_s"]) == (1, BACK_WITHIN_S)

    # The new incarnation gets the shard back with a higher epoch.
    epoch = shard["epoch"]
    rejoined = await api.heartbeat(ns_path, "e1", incarnation="e1-b")
    assert rejoined.status == 200
    owner = await api.look_up_owner(ns_path, "a")
    assert owner["executor"] == "e1"
    assert owner["epoch"] > epoch
    assert (await api.get(f"{ns_path}/executors")).body["returning"] == []


async def test_expired_reservation_reassigns_the_shards(api: ApiClient):
    # The policy limits the reservation to 0.3 s, although e1 announces a longer restart.
    ns_path = await api.create_namespace(return_window_s=0.3)
    await leave_for_restart(api, ns_path)
    await api.get_until(f"{ns_path}/shards/a", lambda shard: shard["executor"] == "e2")


async def test_eviction_ends_a_reservation(api: ApiClient):
    ns_path = await api.create_namespace()
    await leave_for_restart(api, ns_path)
    response = await api.post(f"{ns_path}/executors/e1/evict", {"reason": "gone for good"})
    assert response.status == 200
    assert (response.body["executor"], response.body["evicted"]) == ("e1", True)
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"


async def test_drain_ends_a_reservation(api: ApiClient):
    ns_path = await api.create_namespace()
    await leave_for_restart(api, ns_path)
    assert (await api.post(f"{ns_path}/executors/e1/drain", {"reason": "gone"})).status == 200
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"


async def test_back_within_is_ignored_unless_leaving(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", back_within_s=9)
    assert (await api.get(f"{ns_path}/executors/e1")).body["back_within_s"] is None
    await api.heartbeat(ns_path, "e1", sequence=2, status="leaving", back_within_s=9)
    body = (await api.get(f"{ns_path}/executors/e1")).body
    assert (body["leaving"], body["back_within_s"]) == (True, 9.0)


async def test_a_negative_back_within_is_rejected(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.heartbeat(ns_path, "e1", sequence=2, status="leaving", back_within_s=-1)
    assert response.status == 422
