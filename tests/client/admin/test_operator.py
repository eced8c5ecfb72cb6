"""The methods of `Operator`, the kit's client for the operator routes.

Most tests share one real node, `cluster`, which is named "n1". `operator` is its client, and
`namespace` is an empty open namespace of the test's own. `drain_shard` parks a shard, and
`undrain_shard` unparks it. Methods named by a noun, such as `shard`, `drain` and `balance`, only
read that object.

Tests of retries use `scripted_server(...)`, which gives the listed responses in order: `ok` is a
success and `problem` an API error.
"""

import asyncio
import re

import pytest
from aiohttp import web

from shard_coordinator import (
    Conflict,
    Executor,
    Invalid,
    NotFound,
    Operator,
    PreconditionFailed,
    TimedOut,
)
from tests.client.callback_log import noop
from tests.client.cluster import session_loop_fixture
from tests.client.scripted import ok, problem, scripted_server
from tests.clock import idle_time
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


def new_executor(cluster, namespace, name):
    return Executor(
        cluster.endpoints,
        namespace=namespace,
        name=name,
        host=f"host-{name}",
        on_start=noop,
        on_stop=noop,
        leave_timeout_s=0.1,  # the last executor has no handoff target to wait for
    )


@session_loop_fixture()
async def e1(cluster, namespace, operator):
    """The executor "e1", which runs the namespace's only shard, "a"."""
    await operator.declare_shards(namespace, ["a"])
    async with new_executor(cluster, namespace, "e1") as executor:
        await until(executor.running)
        yield executor


async def test_a_namespace_is_created_read_updated_and_deleted(operator, namespace):
    created = await operator.create_namespace("grid", kind="fixed", shard_count=16)
    assert (created.kind, created.shard_count) == ("fixed", 16)
    assert await operator.create_namespace("grid", kind="fixed", shard_count=16) == created
    assert {"grid", namespace} <= {view.namespace for view in await operator.namespaces()}
    changed = await operator.change_policy("grid", {"balancer": {"mode": "off"}})
    assert changed.policy.balancer.mode == "off"
    assert (await operator.namespace("grid")).policy == changed.policy
    await operator.delete_namespace("grid")
    with pytest.raises(NotFound) as missing:
        await operator.namespace("grid")
    assert missing.value.reason == "namespace_not_found"
    assert missing.value.status == 404
    assert missing.value.request_id


async def test_errors_have_their_own_types(operator, namespace):
    with pytest.raises(Conflict):
        # The namespace exists with another kind.
        await operator.create_namespace(namespace, kind="fixed", shard_count=17)
    with pytest.raises(Invalid) as raised:
        await operator.change_policy(namespace, {"lease_ttl_s": -1})
    assert raised.value.errors
    with pytest.raises(PreconditionFailed):
        # `if_match` names a version of the policy that is not the current one.
        await operator.change_policy(namespace, {"lease_ttl_s": 5}, if_match='"99"')


async def test_shards_are_declared_listed_shown_and_retired(operator, namespace):
    keys = [f"k/{number:04}" for number in range(25)]
    declared = await operator.declare_shards(namespace, keys)
    assert (declared.created, declared.existing) == (25, 0)
    listed = [view.key async for view in operator.shards(namespace)]
    assert sorted(listed) == keys
    assert len([view async for view in operator.shards(namespace, limit=7)]) == 7
    assert (await operator.shard(namespace, "k/0003")).key == "k/0003"
    await operator.retire_shard(namespace, "k/0003")
    with pytest.raises(NotFound):
        await operator.shard(namespace, "k/0003")


async def test_pages_are_followed_to_the_end(operator, namespace, monkeypatch):
    monkeypatch.setattr("shard_coordinator.admin.shard_list.PAGE_LIMIT", 4)
    keys = {f"k{number}" for number in range(10)}
    await operator.declare_shards(namespace, sorted(keys))
    listed = [view.key async for view in operator.shards(namespace)]
    assert len(listed) == 10
    assert set(listed) == keys
    assert len([view async for view in operator.shards(namespace, limit=6)]) == 6


async def test_a_list_by_load_is_completed_although_the_node_loses_it(
    operator, namespace, monkeypatch
):
    monkeypatch.setattr("shard_coordinator.admin.shard_list.PAGE_LIMIT", 4)
    keys, listed = [f"k{number}" for number in range(10)], []
    await operator.declare_shards(namespace, keys)
    monkeypatch.setattr("coordinator.api.http.listings.LOAD_IDLE_S", 0.0)
    async for view in operator.shards(namespace, sort="load"):
        monkeypatch.setattr("coordinator.api.http.listings.LOAD_IDLE_S", 600.0)
        monkeypatch.setattr(  # in another order, the node cannot continue
            "coordinator.api.admin.shard_pages._load_order",
            lambda _, shard: (-int(shard.key[1:]), shard.key),
        )
        listed.append(view.key)
    assert sorted(listed) == keys


async def test_a_parked_shard_shows_its_reason_until_unparked(operator, namespace):
    await operator.declare_shards(namespace, ["bad"])
    assert (await operator.drain_shard(namespace, "bad", reason="poison")).parked == "poison"
    assert (await operator.undrain_shard(namespace, "bad")).parked is None


async def test_the_balancer_is_paused_and_resumed(operator, namespace):
    paused = await operator.pause_balance(namespace, reason="release", expires_in_s=60)
    assert paused.paused
    assert (await operator.balance(namespace)).paused_reason == "release"
    assert not (await operator.resume_balance(namespace)).paused


async def test_balancer_previews_and_explanations_work_without_executors(operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    # The level "tight" plans for an almost perfect balance. A plan's `stopped` is the reason why it
    # has no further move.
    assert (await operator.balance_plan(namespace, level="tight")).stopped == "no_executors"
    # A what-if plans for another executor count and policy. `stop_gap`, the imbalance at which
    # balancing ends, is an arbitrary field that the plan repeats.
    result = await operator.what_if(namespace, executors=3, policy={"balancer": {"stop_gap": 0.05}})
    assert (result.executors, result.plan.stop_gap) == (3, 0.05)
    # The capacity table has a row for each requested executor count.
    table = (await operator.capacity(namespace, executors="2-4")).table
    assert [row.executors for row in table] == [2, 3, 4]
    # The balancer has decided nothing, and the shard says why it does not move.
    assert (await operator.balance_history(namespace)).decisions == []
    with pytest.raises(NotFound):
        await operator.decision(namespace, "7")
    assert (await operator.shard(namespace, "a")).why_no_move


async def test_a_poll_returns_the_events_after_its_cursor(operator, namespace):
    await operator.declare_shards(namespace, ["bad"])
    cursor = (await operator.events(namespace)).cursor
    assert (await operator.events(namespace, after=cursor)).events == []
    await operator.drain_shard(namespace, "bad", reason="poison")
    (event,) = (await operator.events(namespace, after=cursor, wait_s=5.0)).events
    assert (event.kind, event.shard, event.reason) == ("shard_parked", "bad", "poison")


async def test_a_watch_yields_later_events_of_the_requested_kinds(operator, namespace):
    await operator.declare_shards(namespace, ["bad", "good"])
    await operator.drain_shard(namespace, "bad", reason="poison")
    cursor = (await operator.events(namespace)).cursor

    async def cause_events():
        await operator.undrain_shard(namespace, "bad")
        await operator.pause_balance(namespace, reason="an event of another kind")
        await operator.drain_shard(namespace, "good", reason="poison")

    task = asyncio.create_task(cause_events())
    events = []
    kinds = ("shard_parked", "shard_unparked")
    async for page in operator.watch_events(namespace, after=cursor, kinds=kinds):
        events += [(event.kind, event.shard) for event in page.events]
        if len(events) >= 2:
            break
    await task
    assert events == [("shard_unparked", "bad"), ("shard_parked", "good")]


async def test_watch_starts_with_retained_events_and_retries():
    delays = []

    async def sleep(seconds):
        delays.append(seconds)

    def not_modified(_request):
        return web.Response(status=304)

    page = ok({"events": [{"id": 7, "kind": "executor_lost"}], "cursor": "c:9", "missed": True})
    no_leader = problem(503, "no_leader")
    async with (
        scripted_server(no_leader, page, not_modified, no_leader, page) as node,
        Operator([node.url], sleep=sleep) as operator,
    ):
        pages = operator.watch_events("jobs", kinds=("executor_lost",))
        first, second = await anext(pages), await anext(pages)
        await pages.aclose()
    assert first == second
    # `missed`, the server's mark that it no longer has some events, reaches the caller.
    assert first.missed
    assert len(delays) == 2  # one backoff for each 503
    # The first request has no cursor. Once a page has arrived, requests poll after its cursor.
    assert node.requests[0].query_string == "kind=executor_lost"
    for request in node.requests[2:]:
        assert re.fullmatch(r"after=c:9&wait=[0-9.]+s&kind=executor_lost", request.query_string)


@pytest.mark.usefixtures("e1")
async def test_a_pin_shows_its_reason_and_expiry_and_can_be_undone_once(operator, namespace):
    await operator.pin_shard(namespace, "a", "e1", reason="oops", expires_in_s=600.0)
    pinned = await operator.shard(namespace, "a")
    assert pinned.pin_reason == "oops"
    assert pinned.pinned_until is not None
    # `orders` selects the events that record operator actions.
    (action,) = (await operator.events(namespace, orders=True, shard="a")).events
    undone = await operator.undo(namespace, action.id, reason="wrong shard")
    assert (undone.undoes, undone.kind) == (action.id, "shard_unpinned")
    with pytest.raises(Conflict):
        await operator.undo(namespace, action.id)
    # With `at`, the field `then` holds the owner at that time.
    shard = await operator.shard(namespace, "a", at=action.at)
    assert shard.pinned is None
    assert (shard.then.executor, shard.then.epoch) == ("e1", shard.epoch)


async def test_an_unknown_event_cannot_be_undone(operator, namespace):
    unknown_event_id = 1
    with pytest.raises(NotFound) as missing:
        await operator.undo(namespace, unknown_event_id)
    assert missing.value.reason == "event_not_found"


@pytest.mark.usefixtures("e1")
async def test_a_cordon_shows_its_reason_expiry_and_target(operator, namespace):
    cordoned = await operator.cordon_executor(namespace, "e1", reason="sick", expires_in_s=600.0)
    assert cordoned.cordon.reason == "sick"
    assert cordoned.cordon.until is not None
    host = await operator.cordon_host(namespace, "host-e1", expires_in_s=600.0)
    assert host.cordon.target == "host/host-e1"


async def test_proceeding_without_a_mass_failure_changes_nothing(operator, namespace):
    # Failover pauses when many executors are silent at once, and `proceed_mass_failure` resumes it.
    # Here there is no such pause, and no alarm is raised.
    view = await operator.mass_failure(namespace)
    assert (view.state, view.silent, view.executors) == ("none", 0, [])
    assert await operator.proceed_mass_failure(namespace, reason="x") == view
    assert (await operator.namespace(namespace)).alarms == []
    assert (await operator.cluster()).alarms == []


async def test_the_cluster_names_its_nodes_and_leader(operator):
    view = await operator.cluster()
    assert view.leader == "n1"
    assert [node.node for node in view.nodes] == ["n1"]
    assert view.has_quorum


async def test_leadership_of_a_lone_node_cannot_be_transferred(operator):
    with pytest.raises(Conflict):
        await operator.transfer_leadership()


async def test_unknown_targets_raise_not_found(operator, namespace):
    with pytest.raises(NotFound):
        await operator.executor(namespace, "nobody")
    with pytest.raises(NotFound):
        await operator.drain(namespace, "d-none")
    with pytest.raises(NotFound):
        await operator.cordon_executor(namespace, "nobody")


@pytest.mark.usefixtures("e1")
async def test_cordons_of_an_executor_and_of_its_host_can_be_reversed(cluster, operator, namespace):
    async with new_executor(cluster, namespace, "e2"):
        assert (await operator.cordon_executor(namespace, "e1")).status == "cordoned"
        assert (await operator.uncordon_executor(namespace, "e1")).status == "active"
        assert (await operator.cordon_host(namespace, "host-e1")).status == "cordoned"
        listed = await operator.executors(namespace, host="host-e1", status="cordoned")
        assert [view.executor for view in listed] == ["e1"]
        assert (await operator.uncordon_host(namespace, "host-e1")).executors == ["e1"]


@pytest.mark.usefixtures("e1")
async def test_a_moved_shard_stays_when_it_is_pinned_and_unpinned(cluster, operator, namespace):
    async with new_executor(cluster, namespace, "e2") as e2:
        await operator.move_shard(namespace, "a", "e2", reason="test")
        await until(e2.running)
        assert (await operator.pin_shard(namespace, "a", "e2", reason="test")).pinned == "e2"
        assert (await operator.unpin_shard(namespace, "a")).pinned is None
        assert [view.key async for view in operator.shards(namespace, executor="e2")] == ["a"]


@pytest.mark.heavy
async def test_a_drain_is_followed_to_its_end_and_undone(cluster, operator, namespace, e1):
    # No other executor could take the shard, so the drain needs `force` and stays blocked.
    with pytest.raises(Conflict, match="would_overload"):
        await operator.drain_executor(namespace, "e1", reason="test")
    drain = await operator.drain_executor(namespace, "e1", reason="test", force=True)
    assert [view.id for view in await operator.drains(namespace)] == [drain.id]
    with idle_time(), pytest.raises(TimedOut, match="1 shard left, blocked"):
        await operator.wait_drained(namespace, drain.id, timeout_s=0.3)
    # Once e2 has joined, the drain completes and reports its progress.
    progress = []
    async with new_executor(cluster, namespace, "e2") as e2:
        final = await operator.wait_drained(
            namespace, drain.id, timeout_s=10, on_progress=progress.append
        )
        assert (final.state, final.shards_left) == ("drained", 0)
        assert progress[-1] == final
        assert e1.running() == {}
        await until(e2.running)
        # Undrain e1 and drain the host of e2, so that the shard returns to e1.
        view = await operator.undrain_executor(namespace, "e1")
        assert (view.status, view.drain) == ("active", None)
        host_drain = await operator.drain_host(namespace, "host-e2", reason="test")
        await operator.wait_drained(namespace, host_drain.id, timeout_s=10)
        assert (await operator.undrain_host(namespace, "host-e2")).status == "active"
        await until(e1.running)


@pytest.mark.heavy
async def test_waiting_for_a_drain_survives_an_outage():
    drained = {"id": "d-1", "state": "drained"}
    draining = {"id": "d-1", "state": "draining", "shards_left": 2}
    responses = (ok(draining), problem(500, "internal"), problem(503, "no_leader"), ok(drained))
    async with scripted_server(*responses) as node, Operator([node.url]) as operator:
        view = await operator.wait_drained("jobs", "d-1", timeout_s=20)
    assert view.state == "drained"


async def test_waiting_for_an_unknown_drain_raises(operator, namespace):
    with pytest.raises(NotFound):
        await operator.wait_drained(namespace, "d-none", timeout_s=5)
