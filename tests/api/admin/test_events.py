"""The route that lists a namespace's event log: paging, filters, cursors and long polls.

A page has `more` if further events follow, and `missed` if some events after the given cursor are
no longer retained. A cursor is `<cluster ID>:<revision>`.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
The node has no tokens, so it records the client's address, 127.0.0.1, as the actor (`by`).
"""

import asyncio
from typing import Any

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.node import Node
from tests.api.client import ApiClient, namespace_name, wait_for_polls
from tests.api.namespaces import create_namespace_with_e1_and_e2
from tests.clock import idle_time

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def get_events(api: ApiClient, ns_path: str, query: str = "") -> dict[str, Any]:
    response = await api.get(f"{ns_path}/events{query}")
    assert response.status == 200, response.raw
    body: dict[str, Any] = response.body
    return body


def event_kinds(page: dict[str, Any]) -> list[str]:
    return [event["kind"] for event in page["events"]]


async def test_events_are_listed_oldest_first(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2", "reason": "hot"})
    page = await get_events(api, ns_path)
    assert event_kinds(page) == [
        "executor_joined",
        "shards_placed",
        "executor_joined",
        "move_ordered",
        "handoff_started",
    ]
    moved = page["events"][3]
    assert (moved["shard"], moved["executor"], moved["target"]) == ("a", "e1", "e2")
    assert (moved["by"], moved["reason"]) == ("127.0.0.1", "hot")
    assert moved["at"].endswith("Z")
    ids = [event["id"] for event in page["events"]]
    assert ids == sorted(ids)
    assert (page["more"], page["missed"]) == (False, False)


async def test_every_action_records_actor_and_reason(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    actions: list[tuple[str, dict[str, str], str]] = [
        ("executors/e2/drain", {"reason": "r"}, "drain_started"),
        ("executors/e2/undrain", {"reason": "r"}, "drain_ended"),
        ("executors/e2/cordon", {"reason": "r"}, "cordon_started"),
        ("executors/e2/uncordon", {"reason": "r"}, "cordon_ended"),
        ("hosts/h2/drain", {"reason": "r"}, "drain_started"),
        ("hosts/h2/undrain", {"reason": "r"}, "drain_ended"),
        ("hosts/h2/cordon", {"reason": "r"}, "cordon_started"),
        ("hosts/h2/uncordon", {"reason": "r"}, "cordon_ended"),
        ("shards/a/pin", {"executor": "e1", "reason": "r"}, "shard_pinned"),
        ("shards/a/unpin", {"reason": "r"}, "shard_unpinned"),
        ("shards/a/drain", {"reason": "r"}, "shard_parked"),
        ("shards/a/undrain", {"reason": "r"}, "shard_unparked"),
        ("balance/pause", {"reason": "r"}, "balancer_paused"),
        ("balance/resume", {"reason": "r"}, "balancer_resumed"),
        ("executors/e2/evict", {"reason": "r"}, "executor_evicted"),
    ]
    for path, body, kind in actions:
        after = (await get_events(api, ns_path))["cursor"]
        assert (await api.post(f"{ns_path}/{path}", body)).status in {200, 202}
        (event,) = (await get_events(api, ns_path, f"?after={after}&kind={kind}"))["events"]
        assert (event["by"], event["reason"]) == ("127.0.0.1", "r"), path
        assert event["at"] > "2020"  # a real ISO timestamp


async def test_a_policy_change_and_a_retirement_record_their_actor(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=20)
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    await api.request("PATCH", ns_path, {"policy": {"lease_ttl_s": 30}})
    changed = (await get_events(api, ns_path, "?kind=policy_changed"))["events"][-1]
    assert changed["detail"] == "lease_ttl_s 20.0 -> 30.0"
    assert changed["by"] == "127.0.0.1"
    await api.request("DELETE", f"{ns_path}/shards/a")
    assert (await get_events(api, ns_path, "?kind=shard_retired"))["events"][0]["by"] == "127.0.0.1"


async def test_events_filter_by_kind_shard_and_executor(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    joined = await get_events(api, ns_path, "?kind=executor_joined")
    assert [event["executor"] for event in joined["events"]] == ["e1", "e2"]
    both = await get_events(api, ns_path, "?kind=executor_joined,move_ordered")
    assert event_kinds(both) == ["executor_joined", "executor_joined", "move_ordered"]
    assert event_kinds(await get_events(api, ns_path, "?shard=a&executor=e2")) == [
        "move_ordered",
        "handoff_started",
    ]
    assert event_kinds(await get_events(api, ns_path, "?executor=e9")) == []


@pytest.mark.parametrize(
    "query",
    [
        "kind=odd",
        "shard=",
        "executor=a%20b",
        "limit=0",
        "limit=1001",
        "wait=5s",
        "after=x",
        "before=x",
        "x=1",
    ],
)
async def test_malformed_query_is_rejected(api: ApiClient, query: str):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/events?{query}")).reason == "invalid"


async def test_pages_join_without_gap_or_repetition(api: ApiClient):
    ns_path = await api.create_namespace()
    start = (await get_events(api, ns_path))["cursor"]
    await api.join(ns_path, *(f"e{number}" for number in range(7)))
    seen, cursor = [], start
    while True:
        page = await get_events(api, ns_path, f"?after={cursor}&limit=3")
        assert not page["missed"]
        seen += [event["executor"] for event in page["events"]]
        cursor = page["cursor"]
        if not page["more"]:
            break
    assert seen == [f"e{number}" for number in range(7)]
    # Without a cursor, a page holds the newest events.
    newest = await get_events(api, ns_path, "?limit=2")
    assert [event["executor"] for event in newest["events"]] == ["e5", "e6"]
    assert newest["cursor"] == cursor
    assert (await api.get(f"{ns_path}/events?after={cursor}")).status == 304


async def test_older_pages_join_although_their_events_have_the_same_time(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})  # two events in one commit
    seen, query = [], "?limit=1"
    while events := (await get_events(api, ns_path, query))["events"]:
        seen, query = events + seen, f"?limit=1&before={events[0]['id']}"
    assert seen == (await get_events(api, ns_path))["events"]


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_an_event_that_comes_as_a_poll_times_out_is_not_skipped(
    api: ApiClient, node: Node, monkeypatch, is_dropped
):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cursor = (await get_events(api, ns_path))["cursor"]

    async def time_out(*_):
        await api.post(f"{ns_path}/executors/e2/cordon")
        if is_dropped:
            log = node.store.state.namespaces[namespace_name(ns_path)].events
            log.forgotten = next(reversed(log)).id
        return False

    monkeypatch.setattr(type(node.app[APP_CONTEXT].polls), "changed", time_out)
    page = await get_events(api, ns_path, f"?after={cursor}&wait=1s")
    assert (event_kinds(page), page["missed"]) == (["cordon_started"], is_dropped)


async def test_poll_returns_only_on_a_matching_event(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cursor = (await get_events(api, ns_path))["cursor"]
    query = f"?after={cursor}&wait=120s&kind=drain_started"
    poll = asyncio.ensure_future(api.get(f"{ns_path}/events{query}"))
    await wait_for_polls(api, count=1)
    await api.post(f"{ns_path}/executors/e2/cordon")
    await asyncio.sleep(0.1)  # time for a poll that was wrongly woken to return
    assert not poll.done()
    await api.post(f"{ns_path}/executors/e2/drain", {"reason": "kernel"})
    response = await poll
    assert event_kinds(response.body) == ["drain_started"]


@pytest.mark.heavy
async def test_changes_without_events_do_not_wake_polls(api: ApiClient, node: Node):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cursor = (await get_events(api, ns_path))["cursor"]
    with idle_time():
        poll = asyncio.ensure_future(api.get(f"{ns_path}/events?after={cursor}&wait=1s"))
        await wait_for_polls(api, count=1)
        namespace = node.store.state.namespaces[namespace_name(ns_path)]
        before = namespace.revision
        # A new address is a replicated change that records no event.
        await api.heartbeat(ns_path, "e1", sequence=2, address="elsewhere:1")
        assert namespace.revision > before
        assert (await poll).status == 304


@pytest.mark.heavy
async def test_timed_out_poll_advances_past_non_matching_events(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cursor = (await get_events(api, ns_path))["cursor"]
    query = "&kind=executor_lost"
    with idle_time():
        poll = asyncio.ensure_future(get_events(api, ns_path, f"?after={cursor}{query}&wait=1s"))
        await wait_for_polls(api, count=1)
        await api.post(f"{ns_path}/executors/e2/cordon")
        page = await poll
    assert (page["events"], page["missed"]) == ([], False)
    assert page["cursor"] != cursor
    response = await api.get(f"{ns_path}/events?after={page['cursor']}{query}&wait=50ms")
    assert response.status == 304


async def test_a_cursor_of_another_cluster_reports_missed_events(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    page = await get_events(api, ns_path, "?after=another-cluster:5")
    assert page["missed"]
    assert event_kinds(page) == ["executor_joined", "shards_placed", "executor_joined"]


async def test_a_cursor_before_a_dropped_event_reports_missed_events(api: ApiClient, node: Node):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    page = await get_events(api, ns_path)
    cluster_id, _, _ = page["cursor"].partition(":")
    first_id = page["events"][0]["id"]
    assert not (await get_events(api, ns_path, f"?after={cluster_id}:0"))["missed"]

    # Pretend that the event log has overflowed and dropped its first event.
    event_log = node.store.state.namespaces[namespace_name(ns_path)].events
    event_log.forgotten = first_id  # the id of the newest dropped event
    assert (await get_events(api, ns_path, f"?after={cluster_id}:0"))["missed"]
    assert not (await get_events(api, ns_path, f"?after={cluster_id}:{first_id}"))["missed"]
    event_log.forgotten = 0


@pytest.mark.usefixtures("short_catch_up_wait")
async def test_cursor_ahead_of_the_node_never_gets_older_events(api: ApiClient):
    """The node waits briefly to reach the cursor, and then reports that it is behind."""
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cluster_id = (await get_events(api, ns_path))["cursor"].partition(":")[0]
    response = await api.get(f"{ns_path}/events?after={cluster_id}:{2**52}")
    assert (response.status, response.reason) == (503, "recovering")


async def test_deleting_the_namespace_ends_a_poll(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await get_events(api, ns_path))["cursor"]
    poll = asyncio.ensure_future(api.get(f"{ns_path}/events?after={cursor}&wait=120s"))
    await wait_for_polls(api, count=1)
    await api.request("DELETE", f"{ns_path}?confirm={namespace_name(ns_path)}")
    assert (await poll).reason == "namespace_not_found"
