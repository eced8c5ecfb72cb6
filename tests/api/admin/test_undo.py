"""The history of operator actions: its events and filters, undo, expiry, and past owners.

Every action records an event, and an undo names the ID of that event.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
The node has no tokens, so it records the client's address, 127.0.0.1, as the actor (`by`).
"""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

import pytest

from coordinator.runtime.clock import SystemClock
from tests.api.client import ApiClient, api_client, namespace_name, wait_until_ready
from tests.api.namespaces import create_namespace_with_e1_and_e2
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def get_action_events(api: ApiClient, ns_path: str, query: str = "") -> list[dict[str, Any]]:
    """Return the events of operator actions, which `orders=true` selects."""
    response = await api.get(f"{ns_path}/events?orders=true{query}")
    assert response.status == 200, response.raw
    events: list[dict[str, Any]] = response.body["events"]
    return events


async def test_undoing_a_pin_records_an_event(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/shards/a/pin", {"executor": "e2", "reason": "oops"})
    (pinned,) = await get_action_events(api, ns_path)
    # `undoes` is the ID of the event that this one reverses, if any.
    assert (pinned["can_undo"], pinned["undoes"]) == (True, None)
    preview = await api.post(f"{ns_path}/events/{pinned['id']}/undo?dry_run=true")
    assert preview.body["would"] == (
        f"undo event {pinned['id']}: shard_pinned of a to e2, by 127.0.0.1"
    )
    assert (await api.get(f"{ns_path}/shards/a")).body["pinned"] == "e2"
    undone = await api.post(f"{ns_path}/events/{pinned['id']}/undo", {"reason": "wrong shard"})
    assert undone.status == 200
    assert (undone.body["kind"], undone.body["undoes"]) == ("shard_unpinned", pinned["id"])
    assert (undone.body["by"], undone.body["reason"]) == ("127.0.0.1", "wrong shard")
    assert (await api.get(f"{ns_path}/shards/a")).body["pinned"] is None
    events = await get_action_events(api, ns_path)
    assert [event["id"] for event in events] == [pinned["id"], undone.body["id"]]


async def test_idempotency_key_applies_an_undo_once(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/executors/e1/cordon")
    (cordoned,) = await get_action_events(api, ns_path)
    path, key = f"{ns_path}/events/{cordoned['id']}/undo", {"Idempotency-Key": f"undo {ns_path}"}
    first = await api.post(path, **key)
    repeated = await api.post(path, **key)
    assert (repeated.status, repeated.body) == (200, first.body)
    # Without the key, this is a second undo, and the first one has superseded the event.
    another = await api.post(path)
    assert (another.status, another.reason) == (409, "conflict")
    assert "came after it" in another.body["detail"]


async def test_only_existing_action_events_can_be_undone(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    events = (await api.get(f"{ns_path}/events")).body["events"]
    # The first event is an executor's join, which is not an operator action.
    joined = await api.post(f"{ns_path}/events/{events[0]['id']}/undo")
    assert (joined.status, joined.reason) == (409, "conflict")
    # An ID that is too old, too new, too long or not a number.
    for text in ("1", "9" * 16, "9" * 17, "x"):
        missing = await api.post(f"{ns_path}/events/{text}/undo")
        assert (missing.status, missing.reason) == (404, "event_not_found")


async def test_events_filter_by_host_and_time(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    before = datetime.now(UTC) - timedelta(seconds=1)
    await api.post(f"{ns_path}/hosts/h2/drain", {"reason": "kernel"})
    await api.post(f"{ns_path}/executors/e1/cordon", {"reason": "sick"})
    (drained,) = await get_action_events(api, ns_path, "&host=h2")
    assert drained["kind"] == "drain_started"
    assert drained["by"] == "127.0.0.1"
    assert drained["reason"] == "kernel"
    # The filter also matches an action on an executor of the host.
    (cordoned,) = await get_action_events(api, ns_path, "&host=h1")
    assert cordoned["executor"] == "e1"
    early, late = f"{before:%FT%TZ}", f"{before + timedelta(hours=1):%FT%TZ}"
    assert len(await get_action_events(api, ns_path, f"&since={early}&until={late}")) == 2
    assert await get_action_events(api, ns_path, f"&since={late}") == []
    assert await get_action_events(api, ns_path, f"&until={early}") == []
    for invalid in ("since=03:10", "since=2026-13-01T00:00Z", "until=2026-11-30T03:10:00"):
        assert (await api.get(f"{ns_path}/events?{invalid}")).reason == "invalid"


async def get_ownership_at(api: ApiClient, ns_path: str, at: str) -> dict[str, Any]:
    """Return who owned the shard `a` at a given time. The field `told` has it as a sentence."""
    response = await api.get(f"{ns_path}/shards/a?at={quote(at)}")
    assert response.status == 200, response.raw
    body: dict[str, Any] = response.body["then"]
    return body


async def test_shard_shows_its_owner_at_a_past_time(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    placed = (await api.get(f"{ns_path}/shards/a")).body
    assert "then" not in placed
    created = (await api.get(ns_path)).body["created_at"]
    # It is known that the shard had no owner from the namespace's creation until its placement.
    at_creation = await get_ownership_at(api, ns_path, created)
    assert at_creation["known"] is True
    assert at_creation["executor"] is None
    assert at_creation["until"] == placed["since"]
    await asyncio.sleep(0.01)  # so that the move has a later timestamp than the placement
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    assert await api.acknowledge_releases(ns_path, "e1") == 1
    moved = (await api.get(f"{ns_path}/shards/a")).body
    first = await get_ownership_at(api, ns_path, placed["since"])
    assert (first["executor"], first["epoch"]) == ("e1", placed["epoch"])
    assert (first["since"], first["until"]) == (placed["since"], moved["since"])
    assert first["told"] == (
        f"e1 owned it under epoch {placed['epoch']}, from {placed['since']} until {moved['since']}"
    )
    second = await get_ownership_at(api, ns_path, moved["since"])
    assert (second["executor"], second["epoch"], second["until"]) == ("e2", moved["epoch"], None)


async def test_the_owner_before_the_namespace_existed_is_unknown(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    created = (await api.get(ns_path)).body["created_at"]
    unknown = await get_ownership_at(api, ns_path, "2020-01-01T00:00:00Z")
    assert (unknown["known"], unknown["executor"], unknown["known_from"]) == (False, None, created)
    assert unknown["told"] == f"the owner before {created} is unknown"


async def test_a_future_or_malformed_time_of_ownership_is_rejected(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    for invalid in ("2999-01-01T00:00:00Z", "2026-11-30T00:00:00", "yesterday"):
        assert (await api.get(f"{ns_path}/shards/a?at={invalid}")).reason == "invalid"


class ClockAhead(SystemClock):
    ahead_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.ahead_ms


async def test_actions_expire_with_an_event():
    clock = ClockAhead()
    async with running_nodes(*cluster_settings(), clock=clock) as (node,), api_client(node) as api:
        await wait_until_ready(api)
        ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
        drain = (await api.post(f"{ns_path}/executors/e2/drain", {"expires_in_s": 600})).body
        assert drain["until"] > drain["since"]
        cordon_request = {"expires_in_s": 600, "reason": "sick"}
        cordon = (await api.post(f"{ns_path}/hosts/h1/cordon", cordon_request)).body["cordon"]
        assert (cordon["target"], cordon["reason"]) == ("host/h1", "sick")
        assert (await api.get(f"{ns_path}/executors/e1")).body["cordon"] == cordon
        pin_request = {"executor": "e1", "expires_in_s": 600, "reason": "cache"}
        pin = (await api.post(f"{ns_path}/shards/a/pin", pin_request)).body
        assert (pin["pinned"], pin["pin_reason"]) == ("e1", "cache")
        assert pin["pinned_until"] > drain["since"]

        clock.ahead_ms = 601_000
        node.leader.wake(namespace_name(ns_path))
        end_events = f"{ns_path}/events?kind=drain_ended,cordon_ended,shard_unpinned"
        page = await api.get_until(end_events, lambda body: len(body["events"]) == 3)
        # No operator ended these actions, so the events have no actor.
        assert {(event["cause"], event["by"]) for event in page["events"]} == {("expired", "")}
        assert (await api.get(f"{ns_path}/drains")).body["drains"] == []
        shard = (await api.get(f"{ns_path}/shards/a")).body
        assert (shard["pinned"], shard["pinned_until"]) == (None, None)


async def test_finished_drain_records_an_event(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    drain = (await api.post(f"{ns_path}/executors/e1/drain")).body
    assert (drain["state"], drain["finished_at"]) == ("draining", None)
    assert await until(lambda: api.acknowledge_releases(ns_path, "e1")) == 1
    page = await api.get_until(f"{ns_path}/events?kind=drain_finished", lambda body: body["events"])
    (event,) = page["events"]
    # The event names the executor, the number of shards moved and the drain.
    assert (event["executor"], event["count"], event["detail"]) == ("e1", 1, drain["id"])
    assert (await api.get(f"{ns_path}/drains/{drain['id']}")).body["finished_at"] == event["at"]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("executors/e1/drain", {"expires_in_s": 0}),
        ("hosts/h1/cordon", {"expires_in_s": -1}),
        ("shards/a/pin", {"executor": "e1", "expires_in_s": 40 * 86_400}),  # over 30 days
        ("executors/e1/undrain", {"force": True}),  # this route has no such field
    ],
)
async def test_invalid_times_and_fields_are_rejected(
    api: ApiClient, path: str, body: dict[str, Any]
):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    assert (await api.post(f"{ns_path}/{path}", body)).reason == "invalid"
