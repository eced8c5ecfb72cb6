"""`call_many` gives each key one outcome, and repeats only what an owner has rejected.

`LocalCluster` is an in-process coordinator on virtual time. `fleet.send` passes a batch to
`Executor.receive` of "a" or "b", and `outcomes` names the field of the result that has each key.
"""

import asyncio
import enum
import random
import uuid
from collections import Counter

import pytest

from shard_coordinator import Misdirected, NotFound, OutcomeUnknown, Switchboard, TimedOut
from shard_coordinator.network.transport import Response
from shard_coordinator.routing.batch_queue import REQUESTS_MAX
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.testing import LocalCluster, freeze
from tests.client.batch_fleet import batch_fleet, outcomes

MAX_SHARDS = 2 * KEYS_MAX + 1


@pytest.fixture
async def cluster():
    async with LocalCluster(policy={"max_shards": MAX_SHARDS}) as cluster:
        yield cluster


@pytest.fixture
async def fleet(cluster):
    async with batch_fleet(cluster, "a", "b") as fleet:
        yield fleet


class Lookups:
    """Counts lookups. `rewrite` replaces the responses to batches."""

    def __init__(self, cluster):
        self.inner = cluster.transport()
        self.close = self.inner.close
        self.counts = Counter()
        self.rewrite = lambda response: response

    async def request(self, method, url, **options):
        route = url.rpartition("/")[2]
        if route in {"owner", "owners"}:
            self.counts[route] += 1
        response = await self.inner.request(method, url, **options)
        return self.rewrite(response) if route == "owners" else response


@pytest.fixture
def lookups(cluster):
    return Lookups(cluster)


@pytest.fixture
async def router(cluster, fleet, lookups):  # noqa: ARG001 - the executors join first
    async with cluster.router(transport=lookups) as router:
        await router.ready()
        yield router


def numbered(count):
    return {f"k{number}": [number] for number in range(count)}


def all_are(outcome, keys):
    return dict.fromkeys(keys, outcome)


async def take_all(_address, batch):
    return list(batch)


async def park(cluster, key):
    await cluster.declare(key)
    await cluster.operator().drain_shard(cluster.namespace, key, reason="on purpose")
    await cluster.advance(2)


@pytest.mark.heavy
async def test_new_keys_are_created_in_bulk_and_not_rejected(cluster, fleet, router, lookups):
    items = numbered(2 * KEYS_MAX + 1)
    fleet.start_s.update(dict.fromkeys(items, 0.01))
    assert outcomes(await router.call_many(items, fleet.send)) == all_are("delivered", items)
    assert fleet.handled == {key: [(cluster.owners()[key], value)] for key, value in items.items()}
    assert (lookups.counts, fleet.rejected) == ({"owners": 3}, 0)


@pytest.mark.long
async def test_new_keys_arrive_no_faster_than_their_owner_starts_them():
    async with (
        LocalCluster() as cluster,
        batch_fleet(cluster, "a") as fleet,
        cluster.router() as router,
    ):
        items = numbered(500)
        fleet.start_s.update(dict.fromkeys(items, 0.1))
        assert (await router.call_many(items, fleet.send)).delivered == items.keys()
        assert fleet.rejected == 0


async def test_known_keys_take_one_batch_for_each_owner_at_once(cluster, fleet, router, lookups):
    await cluster.place({"x": "a", "y": "b", "z": "a"})
    await cluster.advance(2)
    began_at = cluster.now()
    await router.call_many({"x": 1, "y": 2, "z": 3}, fleet.send)
    assert (fleet.sent, lookups.counts) == ([("a", ["x", "z"]), ("b", ["y"])], {})
    assert cluster.now() - began_at == pytest.approx(0.002, abs=0.0005)


async def test_each_bad_key_has_its_outcome_and_delays_no_other(cluster, fleet, router):
    await park(cluster, "parked")
    invalid = ["", "x" * 257, "a\nb", "\ud800", None, 1.5, b"\xff"]
    began_at = cluster.now()
    result = await router.call_many(dict.fromkeys(["parked", *invalid, "good"]), fleet.send)
    assert outcomes(result) == all_are("invalid", invalid) | {
        "parked": "parked",
        "good": "delivered",
    }
    assert "on purpose" in str(result.parked["parked"])
    assert result.parked["parked"].cause == "operator"
    assert cluster.now() - began_at < 0.1


@pytest.mark.heavy
async def test_only_the_keys_beyond_a_full_namespace_are_refused(fleet, router):
    result = await router.call_many(numbered(MAX_SHARDS + 5), fleet.send)
    assert Counter(outcomes(result).values()) == {"delivered": MAX_SHARDS, "refused": 5}
    assert {error.reason for error in result.refused.values()} == {"quota_exceeded"}


async def test_a_full_namespace_is_waited_for_if_its_shards_end():
    async with (
        LocalCluster(policy={"max_shards": 3, "idle_shard_ttl_s": 2}) as cluster,
        batch_fleet(cluster, "a") as fleet,
        cluster.router() as router,
    ):
        items = numbered(8)
        assert outcomes(await router.call_many(items, fleet.send)) == all_are("delivered", items)


@pytest.mark.parametrize("namespace", ["test", "missing"])
async def test_a_key_that_does_not_exist_is_refused(namespace):
    async with (
        LocalCluster(shard_count=1) as cluster,
        cluster.router(namespace=namespace) as router,
    ):
        result = await router.call_many({1: None}, take_all)
    assert isinstance(result.refused[1], NotFound)


async def test_the_result_has_the_callers_keys_and_a_batch_their_text(fleet, router):
    color, identifier = enum.StrEnum("Color", "red").red, uuid.UUID(int=5)
    result = await router.call_many(dict.fromkeys([1, "1", 2, color, identifier]), fleet.send)
    assert outcomes(result) == all_are("delivered", ["1", 2, color, identifier]) | {1: "invalid"}
    assert fleet.handled.keys() == {"1", "2", "red", str(identifier)}


async def test_an_empty_call_sends_nothing(fleet, router):
    assert (outcomes(await router.call_many({}, fleet.send)), fleet.sent) == ({}, [])


@pytest.mark.parametrize(
    ("items", "options", "message"),
    [
        (["ab"], {}, "must map each key to its items, got list"),
        ({}, {"batch_size": 0}, "batch_size"),
        ({}, {"timeout_s": 0}, "timeout_s"),
        ({}, {"timeout_s": float("nan")}, "timeout_s"),
    ],
)
async def test_a_wrong_argument_raises(items, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        await freeze({}).call_many(items, take_all, **options)


async def test_only_rejected_keys_are_repeated():
    batches = []

    async def send(_address, batch):
        batches.append(list(batch))
        return [batch.popitem()[0]]  # which must not change what the router has yet to send

    result = await freeze(dict.fromkeys("xyz", "a")).call_many(dict.fromkeys("xyz"), send)
    assert (result.delivered, batches) == (set("xyz"), [list("xyz"), list("xy"), list("x")])


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (ConnectionResetError(), ConnectionResetError),
        (TimeoutError(), TimeoutError),
        (asyncio.CancelledError(), OutcomeUnknown),
        (None, TypeError),
        (True, TypeError),
        ("x", TypeError),
        ({"taken": ["x"]}, ValueError),
    ],
    ids=repr,
)
@pytest.mark.usefixtures("cluster")
async def test_a_batch_without_a_receipt_is_never_repeated(response, error, caplog):
    addresses = []

    async def send(address, batch):
        addresses.append(address)
        if address == "a" and isinstance(response, BaseException):
            raise response
        return response if address == "a" else batch

    router = freeze({"x": "a", "y": "b"}, addresses={"a": "a", "b": "b"})
    result = await router.call_many({"x": 1, "y": 2}, send)
    assert (outcomes(result), addresses) == ({"x": "unknown", "y": "delivered"}, ["a", "b"])
    assert type(result.unknown["x"]) is error
    assert "batch_outcome_unknown address=a" in caplog.text


async def test_a_failed_handler_makes_only_its_key_unknown(fleet, router):
    fleet.errors["k1"] = ValueError("no such \ud800 column")
    result = await router.call_many(numbered(6), fleet.send)
    assert outcomes(result) == all_are("delivered", numbered(6)) | {"k1": "unknown"}
    assert "ValueError('no such" in str(result.unknown["k1"])
    assert set(fleet.times_handled().values()) == {1}


async def test_a_frozen_owner_holds_a_bounded_number_of_batches_and_delays_no_other(cluster):
    router = freeze({key: "ab"[n % 2] for n, key in enumerate(numbered(100))}, addresses={"a": "a"})
    began_at, times = cluster.now(), []

    async def send(address, batch):
        assert len(batch) <= 5
        if address == "a":
            await asyncio.Event().wait()
        times.append(cluster.now() - began_at)
        return batch

    result = await router.call_many(numbered(100), send, timeout_s=3, batch_size=5)
    unknown = 5 * REQUESTS_MAX
    counts = {"delivered": 50, "unknown": unknown, "timed_out": 50 - unknown}
    assert Counter(outcomes(result).values()) == counts
    assert (max(times), cluster.now() - began_at) == (0, pytest.approx(3))


@pytest.mark.usefixtures("cluster")
async def test_a_send_that_began_before_the_deadline_may_finish():
    async def send(_address, batch):
        await asyncio.sleep(2)
        return list(batch)[:1]

    router = freeze(dict.fromkeys("xyz", "a"))
    result = await router.call_many(dict.fromkeys("xyz"), send, timeout_s=3)
    assert outcomes(result) == {"x": "delivered", "y": "delivered", "z": "timed_out"}
    assert "its owner 'a'" in str(result.timed_out["z"])


@pytest.mark.heavy
async def test_the_keys_of_a_crashed_owner_reach_the_next_with_few_attempts(cluster, fleet, router):
    items = numbered(200)
    await router.call_many(items, fleet.send)
    await cluster.advance(2)
    fleet.handled.clear(), fleet.sent.clear(), fleet.crash("a")
    call = asyncio.create_task(router.call_many(items, fleet.send, batch_size=2))
    await cluster.advance(0.1)
    assert fleet.handled.keys() == {key for key, name in cluster.owners().items() if name == "b"}
    assert outcomes(await call) == all_are("delivered", items)
    assert fleet.times_handled() == dict.fromkeys(items, 1)
    assert sum(address == "a" for address, _ in fleet.sent) < 400  # 50 batches waited for 10 s


@pytest.mark.usefixtures("cluster")
async def test_a_queued_batch_is_not_sent_to_an_owner_that_has_lost_its_keys():
    items = numbered(10)
    router = freeze(dict.fromkeys(items, "a"), addresses={"a": "a", "b": "b"})

    async def send(address, batch):
        await asyncio.sleep(1)
        if address == "b":
            return batch
        for key in items:
            router.move(key, "b")
        raise ConnectionResetError

    result = await router.call_many(items, send, batch_size=1)
    assert Counter(outcomes(result).values()) == {"unknown": 4, "delivered": 6}


async def test_a_key_without_an_executor_times_out_with_the_reason():
    async with LocalCluster() as cluster, cluster.router() as router:
        began_at = cluster.now()
        error = (await router.call_many({"x": 1}, take_all, timeout_s=5)).timed_out["x"]
        assert cluster.now() - began_at == pytest.approx(5, abs=0.01)
    assert (type(error), error.__cause__.reason) == (TimedOut, "shard_unassigned")


async def test_known_keys_are_delivered_in_an_outage_and_new_ones_after_it(cluster, fleet, router):
    await cluster.place({"known": "a"})
    await park(cluster, "parked")
    cluster.down()
    items = dict.fromkeys(["known", "new", "parked"])
    result = await router.call_many(items, fleet.send, timeout_s=2)
    assert outcomes(result) == {"known": "delivered", "new": "timed_out", "parked": "parked"}
    asyncio.get_running_loop().call_later(2, cluster.up)
    assert (await router.call_many({"new": 1}, fleet.send)).delivered == {"new"}


def without_reasons(response):
    body = response.body.partition(b',"missing"')[0] + b"}"
    return Response(status=response.status, headers=response.headers, body=body)


def forbidden_by_proxy(_response):
    return Response(status=403, headers={"server": "nginx"}, body=b"<html>")


@pytest.mark.parametrize("rewrite", [without_reasons, forbidden_by_proxy])
async def test_keys_arrive_without_the_reasons_of_a_batch_lookup(
    cluster, fleet, router, lookups, rewrite
):
    await park(cluster, "parked")
    lookups.rewrite = rewrite
    result = await router.call_many(dict.fromkeys(["x", "parked", "y"]), fleet.send)
    assert outcomes(result) == {"x": "delivered", "parked": "parked", "y": "delivered"}
    assert result.parked["parked"].cause == "operator"


async def test_the_caller_may_change_its_items_meanwhile(fleet, router):
    items = numbered(3)
    call = asyncio.create_task(router.call_many(items, fleet.send))
    await asyncio.sleep(0)
    items.clear()
    assert (await call).delivered == numbered(3).keys()


@pytest.mark.usefixtures("cluster")
async def test_a_cancelled_call_cancels_its_sends():
    before = asyncio.all_tasks()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await freeze({"x": "a"}).call_many({"x": 1, "y": 2}, lambda *_: asyncio.sleep(9))
    assert asyncio.all_tasks() <= before


async def test_a_large_call_lets_the_event_loop_run_and_fills_its_batches(monkeypatch):
    monkeypatch.setattr("shard_coordinator.routing.batches._SLICE_KEYS", 7)
    items, sizes = dict.fromkeys(range(100)), []

    async def send(_address, batch):
        sizes.append(len(batch))
        await asyncio.sleep(0.001)
        return map(int, batch)

    result = await freeze(dict.fromkeys(items, "a")).call_many(items, send, batch_size=10)
    assert (result.delivered, max(sizes), sum(sizes)) == (items.keys(), 10, 100)


async def test_a_switchboard_handles_its_own_keys_without_the_network(cluster, fleet, router):
    switchboard, items = Switchboard(fleet.executors["a"], router), numbered(20)
    fleet.start_s.update(dict.fromkeys(items, 1.5))  # longer than a receiver waits
    result = await switchboard.call_many(items, fleet.handler("a"), fleet.send)
    assert outcomes(result) == all_are("delivered", items)
    assert fleet.handled == {key: [(cluster.owners()[key], value)] for key, value in items.items()}
    assert {address for address, _ in fleet.sent} == {"b"}
    assert set(cluster.owners().values()) == {"a", "b"}


async def test_a_local_handler_that_always_rejects_is_not_called_in_a_loop(cluster, fleet, router):
    await cluster.place({"x": "a"})
    fleet.errors["x"] = Misdirected("x")
    switchboard = Switchboard(fleet.executors["a"], router)
    result = await switchboard.call_many({"x": 1}, fleet.handler("a"), fleet.send, timeout_s=2)
    assert outcomes(result) == {"x": "timed_out"}
    assert len(fleet.handled["x"]) < 20


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("is_executor", [False, True], ids=["router", "switchboard"])
async def test_each_item_is_handled_once_while_shards_move_and_end(seed, is_executor):
    rng = random.Random(seed)
    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 2}, seed=seed) as cluster,
        batch_fleet(cluster, "a", "b", "c") as fleet,
        cluster.router() as router,
    ):
        fleet.start_s.default_factory = fleet.stop_s.default_factory = lambda: rng.random() ** 3 * 2
        switchboard, operator = Switchboard(fleet.executors["a"], router), cluster.operator()

        async def operate():
            for name in "abc":
                await operator.drain_executor(cluster.namespace, name, reason="test", force=True)
                await cluster.advance(3)
                await cluster.elect(0.5)
                await operator.undrain_executor(cluster.namespace, name)
            fleet.crash("c")

        async def call(number):
            await asyncio.sleep(number / 2)
            items = dict.fromkeys(rng.sample(sorted(numbered(40)), 8), number)
            if is_executor:
                result = await switchboard.call_many(items, fleet.handler("a"), fleet.send)
            else:
                result = await router.call_many(items, fleet.send)
            assert outcomes(result) == all_are("delivered", items)
            return items.items()

        _, *sent = await asyncio.gather(operate(), *map(call, range(30)))
    handled = [(key, number) for key, calls in fleet.handled.items() for _, number in calls]
    assert sorted(handled) == sorted(pair for items in sent for pair in items)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("moved", [range(8, 20), range(9, 20, 2)], ids=["all", "some"])
async def test_unsent_keys_leave_the_queue_of_a_frozen_owner(moved):
    items, sent = numbered(20), []
    router = freeze(dict.fromkeys(items, "a"), addresses={"a": "a", "b": "b"})

    async def send(address, batch):
        sent.extend(batch)
        if address == "a":
            await asyncio.Event().wait()
        return batch

    call = asyncio.create_task(router.call_many(items, send, batch_size=2))
    await asyncio.sleep(10)
    for number in [*range(8), *moved]:
        router.move(f"k{number}", "b")
    result = await call
    assert result.delivered == {f"k{number}" for number in moved}
    assert result.unknown.keys() == numbered(8).keys()
    assert len(sent) == len(set(sent))


@pytest.mark.usefixtures("cluster")
async def test_a_batch_that_gets_its_turn_during_a_review_is_sent_once():
    items, sent, thawed = numbered(40), [], asyncio.Event()
    router = freeze(dict.fromkeys(items, "a"), addresses={"a": "a", "b": "b"})

    async def send(address, batch):
        sent.extend(batch)
        if address == "b":
            thawed.set()
        await thawed.wait()  # the senders then overtake the review
        return batch

    call = asyncio.create_task(router.call_many(items, send, batch_size=1))
    await asyncio.sleep(3)
    for key in items:
        router.move(key, "b")
    assert ((await call).delivered, Counter(sent)) == (items.keys(), Counter(items.keys()))


@pytest.mark.heavy
@pytest.mark.parametrize(
    "policy", [{}, {"idle_shard_ttl_s": 0.5}, {"idle_shard_ttl_s": 5}], ids=str
)
async def test_new_keys_of_a_frozen_owner_arrive_after_its_failover(policy):
    async def send(address, batch):
        if address == "a":
            await asyncio.Event().wait()
        return await fleet.send(address, batch)

    async with (
        LocalCluster(policy=policy) as cluster,
        batch_fleet(cluster, "a", "b") as fleet,
        cluster.router() as router,
    ):
        await router.ready()
        fleet.crash("a")
        result = await router.call_many(numbered(60), send, batch_size=2)
    assert Counter(outcomes(result).values()) == {"unknown": 8, "delivered": 52}


@pytest.mark.heavy
async def test_keys_that_end_as_idle_in_the_queue_keep_their_turn():
    async def send(address, batch):
        async def handle(_shard, _items):
            await asyncio.sleep(1)

        return await fleet.executors[address].receive(batch, handle)

    async with (
        LocalCluster(policy={"idle_shard_ttl_s": 3}) as cluster,
        batch_fleet(cluster, "a") as fleet,
        cluster.router() as router,
    ):
        items = numbered(80)  # for 20 s
        result = await router.call_many(items, send, batch_size=1, timeout_s=30)
    assert outcomes(result) == all_are("delivered", items)
