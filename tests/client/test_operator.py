"""The methods of `Operator`, the kit's client for the operator routes.

Most tests share one real node, and each has an empty open `namespace` of its own. Tests of retries
use `scripted_server(...)`, a server that gives the listed responses in order.

`cluster` is that node, named "n1", and `operator` is its client.
`CallbackLog().new_executor(endpoints, namespace, "e1")` creates an executor with the address
"e1:80" on the host "host-e1". Its `running()` maps the keys that it runs to their epochs.
`drain_shard` parks a shard, and `undrain_shard` unparks it. Among the scripted responses, `ok` is a
success and `problem` an API error.
"""

import asyncio
import re

import pytest
from aiohttp import web

from shard_coordinator import Conflict, Invalid, NotFound, Operator, PreconditionFailed, TimedOut
from tests.client.callback_log import CallbackLog
from tests.client.scripted import ok, problem, scripted_server
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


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
    monkeypatch.setattr("shard_coordinator.operator.PAGE_LIMIT", 4)
    keys = {f"k{number}" for number in range(10)}
    await operator.declare_shards(namespace, sorted(keys))
    listed = [view.key async for view in operator.shards(namespace)]
    assert len(listed) == 10
    assert set(listed) == keys
    assert len([view async for view in operator.shards(namespace, limit=6)]) == 6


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
    # A plan's `stopped` is the reason why it has no further move.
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


async def test_events_are_read_filtered_and_watched(operator, namespace):
    await operator.declare_shards(namespace, ["bad", "good"])
    first_page = await operator.events(namespace)
    assert (await operator.events(namespace, after=first_page.cursor)).events == []
    # A long poll returns the events after its cursor.
    await operator.drain_shard(namespace, "bad", reason="poison")
    page = await operator.events(namespace, after=first_page.cursor, wait_s=5.0)
    assert [(e.kind, e.shard, e.reason) for e in page.events] == [("shard_parked", "bad", "poison")]

    async def act():
        await operator.undrain_shard(namespace, "bad")
        await operator.pause_balance(namespace, reason="x")
        await operator.drain_shard(namespace, "good", reason="poison")

    # A watch yields later events of the requested kinds only, so not the pause.
    acting = asyncio.ensure_future(act())
    events = []
    kinds = ("shard_parked", "shard_unparked")
    async for later in operator.watch_events(namespace, after=page.cursor, kinds=kinds):
        events += [(event.kind, event.shard) for event in later.events]
        if len(events) >= 2:
            break
    await acting
    assert events == [("shard_unparked", "bad"), ("shard_parked", "good")]


async def test_watch_starts_with_retained_events_and_retries():
    waits = []

    async def sleep(seconds):
        waits.append(seconds)

    page = {"events": [{"id": 7, "kind": "executor_lost"}], "cursor": "c:9", "missed": True}
    not_modified = lambda _: web.Response(status=304)  # noqa: E731 - a line of a script
    script = (
        problem(503, "no_leader"),
        ok(page),
        not_modified,
        problem(503, "no_leader"),
        ok(page),
    )
    async with scripted_server(*script) as node, Operator([node.url], sleep=sleep) as operator:
        pages = operator.watch_events("jobs", kinds=("executor_lost",))
        first, second = await anext(pages), await anext(pages)
        await pages.aclose()
    assert first == second
    # `missed`, the server's mark that it no longer has some events, reaches the caller.
    assert first.missed
    assert len(waits) == 2  # one backoff for each 503
    # The first request has no cursor. Once a page has arrived, requests poll after its cursor.
    assert node.requests[0].query_string == "kind=executor_lost"
    for request in node.requests[2:]:
        assert re.fullmatch(r"after=c:9&wait=[0-9.]+s&kind=executor_lost", request.query_string)


async def test_a_pin_is_undone_once_and_past_owners_and_expiries_are_shown(
    cluster, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])
    async with CallbackLog().new_executor(cluster.endpoints, namespace, "e1") as executor:
        await until(executor.running)
        await operator.pin_shard(namespace, "a", "e1", reason="oops", expires_in_s=600.0)
        # A pin shows its reason and its expiry.
        pinned = await operator.shard(namespace, "a")
        assert pinned.pin_reason == "oops"
        assert pinned.pinned_until is not None
        # `orders` selects the events that record operator actions.
        (action,) = (await operator.events(namespace, orders=True, shard="a")).events
        # The pin can be undone once. A second undo and an unknown event are refused.
        undone = await operator.undo(namespace, action.id, reason="wrong shard")
        assert (undone.undoes, undone.kind) == (action.id, "shard_unpinned")
        with pytest.raises(Conflict):
            await operator.undo(namespace, action.id)
        with pytest.raises(NotFound) as missing:
            await operator.undo(namespace, 1)
        assert missing.value.reason == "event_not_found"
        # With `at`, the field `then` holds the owner at that time.
        shard = await operator.shard(namespace, "a", at=action.at)
        assert shard.pinned is None
        assert (shard.then.executor, shard.then.epoch) == ("e1", shard.epoch)
        # A cordon shows its reason, its expiry and its target.
        cordoned = await operator.cordon_executor(
            namespace, "e1", reason="sick", expires_in_s=600.0
        )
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


async def test_cordons_moves_and_pins_take_effect_and_can_be_reversed(cluster, operator, namespace):
    callback_log = CallbackLog()
    await operator.declare_shards(namespace, ["a"])
    first = callback_log.new_executor(cluster.endpoints, namespace, "e1")
    async with first, callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
        await until(lambda: first.running() or second.running())
        # Cordon and uncordon an executor, then its host.
        assert (await operator.cordon_executor(namespace, "e1")).status == "cordoned"
        assert (await operator.uncordon_executor(namespace, "e1")).status == "active"
        assert (await operator.cordon_host(namespace, "host-e1")).status == "cordoned"
        result = await operator.executors(namespace, host="host-e1", status="cordoned")
        assert [view.executor for view in result] == ["e1"]
        assert (await operator.uncordon_host(namespace, "host-e1")).executors == ["e1"]
        # Move the shard to e1, then pin and unpin it. It stays there.
        await operator.move_shard(namespace, "a", "e1", reason="test")
        await until(first.running)
        pinned = await operator.pin_shard(namespace, "a", "e1", reason="test")
        assert pinned.pinned == "e1"
        assert (await operator.unpin_shard(namespace, "a")).pinned is None
        listed = [view.key async for view in operator.shards(namespace, executor="e1")]
        assert listed == ["a"]


async def test_a_drain_is_followed_to_its_end_and_undone(cluster, operator, namespace):
    callback_log = CallbackLog()
    await operator.declare_shards(namespace, ["a"])
    async with callback_log.new_executor(cluster.endpoints, namespace, "e1") as first:
        await until(first.running)
        # No other executor could take the shard, so the drain needs `force` and stays blocked.
        with pytest.raises(Conflict, match="would_overload"):
            await operator.drain_executor(namespace, "e1", reason="test")
        drain = await operator.drain_executor(namespace, "e1", reason="test", force=True)
        assert [view.id for view in await operator.drains(namespace)] == [drain.id]
        with pytest.raises(TimedOut, match="1 shards left, blocked"):
            await operator.wait_drained(namespace, drain.id, timeout_s=0.3)
        # Once e2 has joined, the drain completes and reports its progress.
        progress = []
        async with callback_log.new_executor(cluster.endpoints, namespace, "e2") as second:
            final = await operator.wait_drained(
                namespace, drain.id, timeout_s=10, on_progress=progress.append
            )
            assert (final.state, final.shards_left) == ("drained", 0)
            assert progress[-1] == final
            assert first.running() == {}
            await until(second.running)
            # Undrain e1 and drain the host of e2, so that the shard returns to e1.
            view = await operator.undrain_executor(namespace, "e1")
            assert (view.status, view.drain) == ("active", None)
            host = await operator.drain_host(namespace, "host-e2", reason="test")
            await operator.wait_drained(namespace, host.id, timeout_s=10)
            assert (await operator.undrain_host(namespace, "host-e2")).status == "active"
            await until(first.running)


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
