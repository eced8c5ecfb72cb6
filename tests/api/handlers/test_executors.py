"""The executor routes: heartbeats, assignments, acknowledgements and deregistration.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.heartbeat(ns_path, executor, sequence)` uses the incarnation `<executor>-a` by
default. Sequence 1 joins, as `api.join` does. An incarnation is *closed* once it has ended, and the
error's `cause` says how. The `path` of a validation error names the invalid field.

`api.look_up_owner` looks up a shard and waits for its owner. `api.acknowledge_releases`
acknowledges the stops that an executor was asked for. Status 304 means that a poll ended without a
change.
"""

import asyncio
import math
import time

import msgspec
import pytest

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


async def test_first_heartbeat_joins_and_returns_the_lease(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=7, heartbeat_interval_s=1)
    response = await api.heartbeat(ns_path, "e1")
    assert response.status == 200
    cluster = response.headers["X-Cluster-Id"]
    assert response.body["cursor"].startswith(f"{cluster}:")
    del response.body["cursor"]
    assert {
        name: response.body[name] for name in response.body if name not in {"cursor", "term"}
    } == {
        "lease_ttl_s": 7.0,
        "heartbeat_interval_s": 1.0,
        "status": "active",
        "on_lease_loss": "stop",
        # No shard is excluded from the lease, and the node understands the heartbeat field
        # `starting`. A report interval of 0 asks for the shard list in the next heartbeat.
        "not_renewed": [],
        "accepts_starting": True,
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


@pytest.mark.parametrize("load", [math.nan, math.inf, -math.inf, -1.0, 1e13, True, "1"])
async def test_msgpack_load_must_be_a_number_within_range(api: ApiClient, load: object):
    ns_path = await api.create_namespace()
    shards = {"a": {"epoch": 1, "load": load}}
    body = {"incarnation": "i", "sequence": 1, "joining": True, "shards": shards}
    response = await api.request(
        "POST",
        f"{ns_path}/executors/e1/heartbeat",
        data=msgspec.msgpack.encode(body),
        headers={"Content-Type": "application/msgpack"},
    )
    assert response.invalid_field == "shards[...].load"


async def test_unknown_incarnation_without_joining_is_closed(api: ApiClient):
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


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"incarnation": ""}, "incarnation"),
        ({"incarnation": "a" * 65}, "incarnation"),
        ({"incarnation": "a_b"}, "incarnation"),
        ({"incarnation": "ab\n"}, "incarnation"),
        ({"sequence": -1}, "sequence"),
        ({"sequence": 1.5}, "sequence"),
        ({"sequence": True}, "sequence"),
        ({"sequence": 2**53}, "sequence"),
        ({"sequence": 10**30}, "sequence"),
        ({"status": "tired"}, "status"),
        ({"capacity": 0}, "capacity"),
        ({"capacity": -1}, "capacity"),
        ({"capacity": "1"}, "capacity"),
        ({"host": "a b"}, "host"),
        ({"address": "a\r\nb"}, "address"),
        ({"zone": "z" * 257}, "zone"),
        ({"version": "\x85"}, "version"),
        ({"host": "h" * 129}, "host"),
        ({"labels": {str(i): "" for i in range(33)}}, "labels"),
        ({"labels": {"k" * 129: ""}}, "labels"),
        ({"labels": {"k": "v" * 1025}}, "labels.k"),
        ({"shards": {"a": {"epoch": 1, "load": -0.1}}}, "shards[...].load"),
        ({"shards": {"a": {"epoch": 1, "load": True}}}, "shards[...].load"),
        ({"shards": {"a": {"epoch": 1, "lod": 1}}}, "shards[...]"),
        ({"shards": {"a": {"load": 1}}}, "shards[...]"),
        ({"shards": {"a": {"epoch": 2**53}}}, "shards[...].epoch"),
        ({"shards": []}, "shards"),
        ({"process": {"cpu_cores": -1}}, "process.cpu_cores"),
        ({"joining": 1}, "joining"),
        ({"last_held": {"a": 2**53}}, "last_held[...]"),
        ({"last_held": {"a" * 257: 1}}, "body"),
        ({"lasst_held": {}}, "body"),
    ],
)
async def test_invalid_heartbeat_names_the_field(
    api: ApiClient, fields: dict[str, object], path: str
):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(ns_path, "e1", **fields)
    assert (response.status, response.reason) == (422, "invalid"), response.raw
    assert response.invalid_field == path
    assert (await api.get(f"{ns_path}/executors")).body["executors"] == []


async def test_heartbeat_at_every_limit_is_accepted(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(
        ns_path,
        "e" * 128,
        incarnation="a" * 64,
        sequence=2**53 - 1,
        joining=True,
        host="h" * 128,
        zone="ä" * 256,
        labels={f"{i:0128d}": "v" * 1024 for i in range(32)},
        capacity=1e-9,
        shards={"k" * 256: {"epoch": 2**53 - 1, "load": 0}},
        process={"cpu_cores": 0, "event_loop_lag_s": 0.5, "backlog": 3},
    )
    assert response.status == 200, response.raw
    (executor,) = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert len(executor["labels"]) == 32
    assert executor["process"] == {"event_loop_lag_s": 0.5, "backlog": 3.0, "cpu_cores": 0.0}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b'{"incarnation":"a","sequence":1} x',
        b'{"incarnation":"a","sequence":NaN}',
        b'{"incarnation":"a","sequence":1,"capacity":1e999}',
        b'{"incarnation":"a","sequence":1,"capacity":Infinity}',
        b'{"incarnation":"a","sequence":' + b"9" * 5000 + b"}",
        b'{"incarnation":"a","sequence":1,"zone":' + b"[" * 100_000 + b"}",
        b'{"incarnation":"a","sequence":1,"shards":' + b'{"a":' * 50_000 + b"}",
        b'{"incarnation":"a","sequence":1,"zone":"\\ud800"}',
        b'{"incarnation":"a","sequence":1,"zone":"\xff"}',
        b"\xef\xbb\xbf{}",
    ],
)
async def test_malformed_heartbeat_is_a_client_error(api: ApiClient, data: bytes):
    ns_path = await api.create_namespace()
    response = await api.request("POST", f"{ns_path}/executors/e1/heartbeat", data=data)
    assert (response.status, response.reason) == (422, "invalid"), response.raw


async def test_last_duplicate_key_in_a_heartbeat_wins(api: ApiClient):
    ns_path = await api.create_namespace()
    data = b'{"incarnation":"a","sequence":1,"joining":true,"zone":"x","zone":"y"}'
    response = await api.request("POST", f"{ns_path}/executors/e1/heartbeat", data=data)
    assert response.status == 200
    assert (await api.get(f"{ns_path}/executors/e1")).body["zone"] == "y"


@pytest.mark.parametrize("executor", ["-x", "a%20b", "a%2Fb", "%0d%0aX", "e" * 129])
async def test_invalid_name_cannot_join(api: ApiClient, executor: str):
    ns_path = await api.create_namespace()
    body = {"incarnation": "a", "sequence": 1, "joining": True}
    response = await api.post(f"{ns_path}/executors/{executor}/heartbeat", body)
    assert response.invalid_field == "executor"


async def test_assignments_are_always_the_full_set(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    await api.join(ns_path, "e1")

    async def has_all_shards() -> bool:
        return len((await get_assignments(api, ns_path, "e1")).body["assignments"]) == 4

    await until(has_all_shards)
    response = await get_assignments(api, ns_path, "e1")
    assert [assignment["key"] for assignment in response.body["assignments"]] == [
        "0",
        "1",
        "2",
        "3",
    ]
    assert {assignment["state"] for assignment in response.body["assignments"]} == {"run"}
    assert len({assignment["epoch"] for assignment in response.body["assignments"]}) == 4
    assert int(response.headers["X-Revision"]) > 0
    assert float(response.headers["X-Leader-Contact-Seconds"]) >= 0


async def test_assignments_come_in_msgpack_when_asked_for(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(
        f"{ns_path}/executors/e1/assignments?incarnation=e1-a", Accept="application/msgpack"
    )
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
    response = await get_assignments(api, ns_path, "e1", f"&after={cursor}&wait=400ms")
    assert (response.status, response.raw) == (304, b"")
    assert float(response.headers["X-Leader-Contact-Seconds"]) < 5
    # Jitter may end a wait up to 1/16 early. The 0.02 s allows for timer precision.
    assert 0.4 * 15 / 16 - 0.02 <= time.monotonic() - started_at < 5.0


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
    assert (after["executor"], after["epoch"] > before["epoch"]) == ("e2", True)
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


async def test_acknowledgements_of_a_closed_incarnation_are_refused(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.post(f"{ns_path}/executors/e1/acks", {"incarnation": "x"})
    assert (response.reason, response.body["cause"]) == ("incarnation_closed", "expired")


async def test_invalid_acknowledgement_names_the_field(api: ApiClient):
    ns_path = await api.create_namespace()
    body = {"incarnation": "x", "released": [{"key": "", "epoch": 1}]}
    response = await api.post(f"{ns_path}/executors/e1/acks", body)
    assert response.invalid_field == "released[0].key"


async def test_deregistering_reassigns_shards_at_once(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    await api.join(ns_path, "e2")
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    for _ in range(2):  # deregistering is idempotent
        assert (
            await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
        ).status == 204
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    late = await api.heartbeat(ns_path, "e1", sequence=2)
    assert (late.reason, late.body["cause"]) == ("incarnation_closed", "left")


async def leave_for_restart(api: ApiClient, ns_path: str, back_within_s: float = 20) -> None:
    """Let e1, which owns shard a, leave for a restart while e2 stays."""
    await api.join(ns_path, "e1", version="v1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    await api.join(ns_path, "e2")
    leaving = await api.heartbeat(
        ns_path, "e1", sequence=2, status="leaving", back_within_s=back_within_s, version="v1"
    )
    # Because it will return, it is not drained: it keeps its shard until it deregisters.
    assert leaving.body["status"] == "cordoned"
    assert (await get_assignments(api, ns_path, "e1")).body["assignments"][0]["state"] == "run"
    left = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
    assert left.status == 204


async def test_shards_are_reserved_for_a_restarting_executor(api: ApiClient):
    ns_path = await api.create_namespace()
    await leave_for_restart(api, ns_path)
    sent_at = time.monotonic()
    response = await api.get(f"{ns_path}/shards/a/owner")
    assert (response.status, response.reason) == (503, "shard_unassigned")
    assert time.monotonic() - sent_at < 1  # a lookup does not wait for the restart
    assert "e1" in response.body["detail"]

    # Operators see the reservation on the shard and in the list of returning executors.
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["state"], shard["reserved"], shard["executor"]) == ("vacant", "e1", None)
    returning = (await api.get(f"{ns_path}/executors")).body["returning"]
    assert [(item["executor"], item["shards"], item["window_s"]) for item in returning] == [
        ("e1", 1, 20.0)
    ]
    assert returning[0]["version"] == "v1"

    # The new incarnation gets the shard back with a higher epoch.
    epoch = shard["epoch"]
    rejoined = await api.heartbeat(ns_path, "e1", incarnation="e1-b")
    assert rejoined.status == 200
    owner = await api.look_up_owner(ns_path, "a")
    assert owner["executor"] == "e1"
    assert owner["epoch"] > epoch
    assert (await api.get(f"{ns_path}/executors")).body["returning"] == []


async def test_expired_reservation_reassigns_the_shards(api: ApiClient):
    # The policy limits the reservation to 0.3 s, although e1 asks for 20 s.
    ns_path = await api.create_namespace(return_window_s=0.3)
    await leave_for_restart(api, ns_path)

    async def moved() -> bool:
        return (await api.get(f"{ns_path}/shards/a")).body["executor"] == "e2"

    await until(moved)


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
    assert (
        await api.heartbeat(ns_path, "e1", sequence=3, status="leaving", back_within_s=-1)
    ).status == 422


async def test_balance_reports_mixed_versions(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", version="v1")
    await api.join(ns_path, "e2", version="v2")
    # `skipped` says why balancing is suspended.
    assert (await api.get(f"{ns_path}/balance")).body["skipped"] == "mixed_versions"


async def test_deregistering_another_incarnation_is_rejected(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    other = await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=other")
    assert (other.reason, other.body["cause"]) == ("incarnation_closed", "expired")
    assert (await api.request("DELETE", f"{ns_path}/executors/e9?incarnation=x")).reason == (
        "executor_not_found"
    )
    assert (await api.request("DELETE", f"{ns_path}/executors/e1")).invalid_field == ("incarnation")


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
    assert (await api.heartbeat(ns_path, "e1", sequence=3, status="leaving")).body[
        "status"
    ] == "drained"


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


async def test_reported_loads_appear_in_the_balance_status(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=100)
    await api.join(ns_path, "e1")

    async def has_all_shards() -> bool:
        return len((await get_assignments(api, ns_path, "e1")).body["assignments"]) == 100

    await until(has_all_shards)
    held = {
        assignment["key"]: {"epoch": assignment["epoch"], "load": 0.01}
        for assignment in (await get_assignments(api, ns_path, "e1")).body["assignments"]
    }
    assert (await api.heartbeat(ns_path, "e1", sequence=2, shards=held)).status == 200
    body = (await api.get(f"{ns_path}/executors/e1")).body
    assert body["load"] == pytest.approx(1.0)
    assert body["shards"] == 100


# Repeated, because the order of the two requests varies.
@pytest.mark.parametrize("_try", range(4))
async def test_deregistration_racing_with_a_new_incarnation_hands_over_at_once(
    api: ApiClient, _try: int
):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    await api.join(ns_path, "e1")
    await until(lambda: _has_assignment_count(api, ns_path, "e1-a", count=2))
    # Both requests are validated before either is committed.
    await asyncio.gather(
        api.heartbeat(ns_path, "e1", incarnation="e1-b"),
        api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a"),
    )
    await until(lambda: _has_assignment_count(api, ns_path, "e1-b", count=2), within_s=3.0)


async def _has_assignment_count(api: ApiClient, ns_path: str, incarnation: str, count: int) -> bool:
    response = await api.get(f"{ns_path}/executors/e1/assignments?incarnation={incarnation}")
    return response.status == 200 and len(response.body["assignments"]) == count


@pytest.mark.parametrize(
    ("key", "failure"),
    [
        ("", "must be 1 to 256 bytes, is 0"),
        ("a\nb", "must not contain control characters"),
        ("a\x00b", "must not contain control characters"),
        ("a\x85b", "must not contain control characters"),
        ("k" * 257, "must be 1 to 256 bytes, is 257"),
        ("ä" * 129, "must be 1 to 256 bytes, is 258"),
    ],
)
@pytest.mark.parametrize("field", ["shards", "last_held", "released", "prepared", "failed"])
async def test_invalid_key_is_rejected_and_named_in_every_field(
    api: ApiClient, key: str, failure: str, field: str
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    keys = ["good", key]
    if field in {"shards", "last_held"}:
        held: dict[str, object] = dict.fromkeys(keys, 1)
        if field == "shards":
            held = {name: {"epoch": 1} for name in keys}
        response = await api.heartbeat(ns_path, "e1", sequence=9, **{field: held})
    else:
        body = {"incarnation": "e1-a", field: [{"key": name, "epoch": 1} for name in keys]}
        response = await api.request("POST", f"{ns_path}/executors/e1/acks", body)
    assert (response.status, response.reason) == (422, "invalid")
    (error,) = response.body["errors"]
    # Outside `shards`, the schema rejects an empty key or one over 256 characters first, with a
    # generic message. In all other cases, the error quotes the start of the key.
    is_rejected_by_schema = field != "shards" and not 1 <= len(key) <= 256
    if not is_rejected_by_schema:
        assert error == {"path": field, "message": f"the key {key[:64]!r} {failure}"}
    # The lease survives: the same heartbeat without the key is accepted.
    assert (
        await api.heartbeat(ns_path, "e1", sequence=10, shards={"good": {"epoch": 1}})
    ).status == 200


async def test_unicode_keys_up_to_the_limit_are_accepted(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    keys = ["ä" * 128, "k" * 256, "a/b", "..", "a\u202eb", " ", "🐘"]
    held = {key: {"epoch": 1} for key in keys}
    assert (await api.heartbeat(ns_path, "e1", sequence=9, shards=held)).status == 200
