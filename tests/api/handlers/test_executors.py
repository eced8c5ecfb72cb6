"""The executor routes: heartbeats, assignments, acknowledgements and deregistration.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join` and `api.heartbeat` simulate an executor, as the incarnation `<executor>-a`
unless a test names another. The heartbeat with sequence 1 joins. An incarnation is *closed* once it
has ended, and the error's `cause` says how. Status 304 means that a poll ended without a change.
"""

import asyncio
import time
from typing import Any

import msgspec
import pytest

from coordinator.api.http.long_poll import JITTER
from tests.api.client import ApiClient, wait_for_polls
from tests.api.responses import ApiResponse
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def get_assignments(
    api: ApiClient, ns_path: str, executor: str, query: str = ""
) -> ApiResponse:
    return await api.get(
        f"{ns_path}/executors/{executor}/assignments?incarnation={executor}-a{query}"
    )


async def wait_for_assignments(
    api: ApiClient, ns_path: str, incarnation: str, count: int
) -> list[dict[str, Any]]:
    """Wait until this incarnation of e1 has `count` assignments, and return them."""
    path = f"{ns_path}/executors/e1/assignments?incarnation={incarnation}"
    body = await api.get_until(path, lambda body: len(body["assignments"]) == count)
    return body["assignments"]


async def test_first_heartbeat_joins_and_returns_the_lease(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=7, heartbeat_interval_s=1)
    response = await api.heartbeat(ns_path, "e1")
    assert response.status == 200
    cluster = response.headers["X-Cluster-Id"]
    assert response.body["cursor"].startswith(f"{cluster}:")
    # Compare everything else, apart from the leader's Raft term and clock.
    varying = {"cursor", "term", "now_ms"}
    lease = {name: value for name, value in response.body.items() if name not in varying}
    assert lease == {
        "lease_ttl_s": 7.0,
        "heartbeat_interval_s": 1.0,
        "status": "active",
        "on_lease_loss": "stop",
        # No shard is excluded from the lease. A report interval of 0 requests the shard list
        # in the next heartbeat.
        "not_renewed": [],
        "accepts_memory": True,
        "accepts_unused": True,
        "accepts_clean_stops": True,
        "accepts_ends": True,
        "accepts_requests": True,
        "accepts_diagnostics": True,
        "keeps_wakes": True,
        "report_interval_s": 0.0,
        "release_timeout_s": 30.0,
    }


async def test_heartbeat_returns_the_lease_loss_policy(api: ApiClient):
    ns_path = await api.create_namespace(on_lease_loss="continue")
    assert (await api.heartbeat(ns_path, "e1")).body["on_lease_loss"] == "continue"
    await api.request("PATCH", ns_path, {"policy": {"on_lease_loss": "stop"}})
    assert (await api.heartbeat(ns_path, "e1", sequence=2)).body["on_lease_loss"] == "stop"


async def test_heartbeat_supports_msgpack(api: ApiClient):
    ns_path = await api.create_namespace()
    body = {"incarnation": "i", "sequence": 1, "joining": True, "shards": {"a": {"epoch": 1}}}
    response = await api.request(
        "POST",
        f"{ns_path}/executors/e1/heartbeat",
        data=msgspec.msgpack.encode(body),
        headers={"Content-Type": "application/msgpack", "Accept": "application/msgpack"},
    )
    assert response.status == 200
    assert response.headers["Content-Type"] == "application/msgpack"
    assert response.body["status"] == "active"


async def test_unknown_incarnation_that_does_not_join_counts_as_expired(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(ns_path, "e1", joining=False)
    assert (response.status, response.reason) == (409, "incarnation_closed")
    assert response.body["cause"] == "expired"


async def test_a_new_incarnation_closes_the_old_one(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    assert (await api.heartbeat(ns_path, "e1", incarnation="e1-b")).status == 200
    old = await api.heartbeat(ns_path, "e1", sequence=2)
    assert (old.reason, old.body["cause"]) == ("incarnation_closed", "superseded")
    poll = await get_assignments(api, ns_path, "e1")
    assert (poll.reason, poll.body["cause"]) == ("incarnation_closed", "superseded")


async def test_an_older_sequence_is_stale_and_an_equal_one_is_not(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    assert (await api.heartbeat(ns_path, "e1", sequence=5)).status == 200
    assert (await api.heartbeat(ns_path, "e1", sequence=5)).status == 200
    stale = await api.heartbeat(ns_path, "e1", sequence=4)
    assert (stale.status, stale.reason) == (409, "stale_sequence")


async def test_assignments_list_every_shard_with_its_state_and_its_own_epoch(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    await api.join(ns_path, "e1")
    await wait_for_assignments(api, ns_path, "e1-a", count=4)
    response = await get_assignments(api, ns_path, "e1")
    assignments = response.body["assignments"]
    assert [assignment["key"] for assignment in assignments] == ["0", "1", "2", "3"]
    assert {assignment["state"] for assignment in assignments} == {"run"}
    assert len({assignment["epoch"] for assignment in assignments}) == 4
    assert int(response.headers["X-Revision"]) > 0
    assert float(response.headers["X-Leader-Contact-Seconds"]) >= 0


async def test_assignments_come_in_msgpack_on_request(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(
        f"{ns_path}/executors/e1/assignments?incarnation=e1-a", Accept="application/msgpack"
    )
    assert response.headers["Content-Type"] == "application/msgpack"
    assert response.body["assignments"] == []


async def test_an_assignment_poll_ends_when_its_assignments_change(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    cursor = (await get_assignments(api, ns_path, "e1")).body["cursor"]
    poll = asyncio.ensure_future(get_assignments(api, ns_path, "e1", f"&after={cursor}&wait=20s"))
    await wait_for_polls(api, count=1)
    assert not poll.done()
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    response = await poll
    assert [assignment["key"] for assignment in response.body["assignments"]] == ["a"]


async def test_an_assignment_poll_ignores_other_executors(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.join(ns_path, "e2")
    await api.post(f"{ns_path}/executors/e1/cordon")
    cursor = (await get_assignments(api, ns_path, "e1")).body["cursor"]
    poll = asyncio.ensure_future(get_assignments(api, ns_path, "e1", f"&after={cursor}&wait=600ms"))
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    assert (await poll).status == 304


async def test_poll_without_changes_times_out_with_no_body(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    cursor = (await get_assignments(api, ns_path, "e1")).body["cursor"]
    started_at = time.monotonic()
    poll = get_assignments(api, ns_path, "e1", f"&after={cursor}&wait=400ms")
    response = await asyncio.wait_for(poll, timeout=5)
    assert (response.status, response.raw) == (304, b"")
    # This header is the time since the node last heard from the leader, which here is itself.
    assert float(response.headers["X-Leader-Contact-Seconds"]) < 5
    # Jitter may end a wait early. The 0.02 s allows for timer precision.
    assert time.monotonic() - started_at >= 0.4 * (1 - JITTER) - 0.02


async def test_assignments_require_a_known_incarnation(api: ApiClient):
    ns_path = await api.create_namespace()
    missing = await api.get(f"{ns_path}/executors/e1/assignments")
    assert missing.invalid_field == "incarnation"
    assert (await get_assignments(api, ns_path, "e1")).reason == "executor_not_found"


async def test_acknowledging_a_release_hands_the_shard_over(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    before = await api.look_up_owner(ns_path, "a")
    await api.join(ns_path, "e2")
    moved = await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    assert (moved.status, moved.body["state"], moved.body["next"]) == (202, "releasing", "e2")
    ack = {"incarnation": "e1-a", "released": [{"key": "a", "epoch": before["epoch"]}]}
    for _ in range(2):  # repeated acknowledgements are harmless
        response = await api.post(f"{ns_path}/executors/e1/acks", ack)
        assert response.status == 200
    after = await api.look_up_owner(ns_path, "a")
    assert after["executor"] == "e2"
    assert after["epoch"] > before["epoch"]
    # The repeated acknowledgement already returned the cursor of the finished handoff.
    assert response.body["cursor"] == after["cursor"]


async def test_a_failed_start_places_the_shard_elsewhere(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    first = await api.look_up_owner(ns_path, "a")
    failed = [{"key": "a", "epoch": first["epoch"], "error": "disk full"}]
    response = await api.post(
        f"{ns_path}/executors/{first['executor']}/acks",
        {"incarnation": f"{first['executor']}-a", "failed": failed},
    )
    assert response.status == 200
    second = await api.look_up_owner(ns_path, "a")
    assert second["executor"] != first["executor"]


async def test_acknowledgements_of_an_unknown_incarnation_are_refused_as_expired(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.post(f"{ns_path}/executors/e1/acks", {"incarnation": "x"})
    assert (response.reason, response.body["cause"]) == ("incarnation_closed", "expired")


async def test_deregistering_reassigns_shards_at_once(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    await api.join(ns_path, "e2")
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    for _ in range(2):  # deregistering is idempotent
        response = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
        assert response.status == 204
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    late = await api.heartbeat(ns_path, "e1", sequence=2)
    assert (late.reason, late.body["cause"]) == ("incarnation_closed", "left")


async def test_deregistering_another_incarnation_is_rejected(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    other = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=other")
    assert (other.reason, other.body["cause"]) == ("incarnation_closed", "expired")
    response = await api.request("DELETE", f"{ns_path}/executors/e9?incarnation=x")
    assert response.reason == "executor_not_found"
    assert (await api.request("DELETE", f"{ns_path}/executors/e1")).invalid_field == "incarnation"


async def test_a_leaving_executor_is_drained_by_handoff(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    await api.look_up_owner(ns_path, "a")
    await api.join(ns_path, "e2")
    leaving = await api.heartbeat(ns_path, "e1", sequence=2, status="leaving")
    assert leaving.body["status"] == "draining"
    await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    response = await api.heartbeat(ns_path, "e1", sequence=3, status="leaving")
    assert response.body["status"] == "drained"


async def test_superseded_incarnation_hands_over_when_it_deregisters(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=300)
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    before = await api.look_up_owner(ns_path, "a")
    assert (await api.heartbeat(ns_path, "e1", incarnation="e1-b")).status == 200
    successor_path = f"{ns_path}/executors/e1/assignments?incarnation=e1-b"

    # The old incarnation may still run the shard, so the new one gets nothing yet.
    assert (await api.get(successor_path)).body["assignments"] == []
    left = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
    assert left.status == 204
    (row,) = (await api.get(successor_path)).body["assignments"]
    assert (row["key"], row["state"]) == ("a", "run")
    assert row["epoch"] > before["epoch"]


async def test_reported_loads_add_up_in_the_executors_status(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=100)
    await api.join(ns_path, "e1")
    assignments = await wait_for_assignments(api, ns_path, "e1-a", count=100)
    held = {item["key"]: {"epoch": item["epoch"], "load": 0.01} for item in assignments}
    assert (await api.heartbeat(ns_path, "e1", sequence=2, shards=held)).status == 200
    body = (await api.get(f"{ns_path}/executors/e1")).body
    assert body["load"] == pytest.approx(1.0)
    assert body["shards"] == 100


# Repeated, because the order of the two requests varies.
@pytest.mark.parametrize("_attempt", range(4))
async def test_deregistration_racing_with_a_new_incarnation_hands_over_at_once(
    api: ApiClient, _attempt: int
):
    # The lease outlasts the test, so its expiry cannot be what hands the shards over.
    ns_path = await api.create_namespace("fixed", shard_count=2, lease_ttl_s=300)
    await api.join(ns_path, "e1")
    await wait_for_assignments(api, ns_path, "e1-a", count=2)
    # Sent together, both requests can be validated before either is committed.
    await asyncio.gather(
        api.heartbeat(ns_path, "e1", incarnation="e1-b"),
        api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a"),
    )
    await wait_for_assignments(api, ns_path, "e1-b", count=2)


async def test_a_failed_stop_is_recorded_if_its_executor_marks_it_as_a_repeat(api: ApiClient):
    """A released manual told executors to send `is_repeat`."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    stop = {"key": "a", "epoch": 1, "cause": "error", "error": "disk full"}
    body = {"incarnation": "e1-a", "failed_stops": [stop], "is_repeat": True}
    response = await api.post(f"{ns_path}/executors/e1/acks", body)
    assert response.body.keys() == {"cursor"}
    events = (await api.get(f"{ns_path}/events")).body["events"]
    assert [event["shard"] for event in events if event["kind"] == "stop_failed"] == ["a"]
