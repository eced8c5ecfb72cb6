"""`Executor.receive` handles a batch's keys, and returns those that it took.

`LocalCluster` is an in-process coordinator on virtual time. The fleet's executors are "a" and "b".
"""

import asyncio

import pytest

from shard_coordinator import Executor, Misdirected, Switchboard
from shard_coordinator.routing.receipts import ARRIVAL_S
from shard_coordinator.testing import LocalCluster
from tests.client.batch_fleet import batch_fleet


@pytest.fixture
async def cluster():
    async with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
async def fleet(cluster):
    async with batch_fleet(cluster, "a", "b") as fleet:
        await cluster.place({"here": "a", "there": "b"})
        yield fleet


def receive(fleet, *keys, **options):
    batch = dict.fromkeys(keys)
    return asyncio.create_task(fleet.executors["a"].receive(batch, fleet.handler("a"), **options))


async def test_a_running_shard_does_not_wait_for_one_that_is_arriving(cluster, fleet):
    fleet.start_s["there"] = ARRIVAL_S / 2
    began_at, receiving = cluster.now(), receive(fleet, "there", "here")
    await cluster.move("there", "a")
    assert list(fleet.handled) == ["here"]
    assert await receiving == ["here", "there"]
    assert cluster.now() - began_at == pytest.approx(ARRIVAL_S / 2, abs=0.1)


@pytest.mark.parametrize(("options", "wait_s"), [({}, ARRIVAL_S), ({"timeout_s": 0}, 0.001)])
async def test_the_wait_for_other_shards_is_brief(cluster, fleet, options, wait_s):
    began_at = cluster.now()
    assert await receive(fleet, "there", "", "here", "unknown", **options) == ["here"]
    assert cluster.now() - began_at == pytest.approx(wait_s, abs=0.001)


async def test_a_stopping_shard_is_rejected_at_once(cluster, fleet):
    fleet.stop_s["here"] = 3
    await cluster.operator().move_shard(cluster.namespace, "here", "b", reason="test")
    await cluster.advance(1)
    began_at = cluster.now()
    assert (await receive(fleet, "here"), cluster.now()) == ([], began_at)


async def test_a_shard_that_has_just_left_is_rejected_at_once(cluster, fleet):
    await cluster.move("here", "b")
    began_at = cluster.now()
    assert (await receive(fleet, "here"), cluster.now()) == ([], began_at)


async def test_a_move_waits_for_a_handler(cluster, fleet):
    async def handle(shard, _items):
        await asyncio.sleep(2)
        shard.require_owned()

    receiving = asyncio.create_task(fleet.executors["a"].receive({"here": 1}, handle))
    await cluster.move("here", "b")
    assert receiving.done()
    assert receiving.result() == ["here"]


async def test_a_handler_is_not_rejected_halfway_if_its_shard_finishes(cluster, fleet):
    executor, handled = fleet.executors["a"], []

    async def handle(shard, items):
        for item in items:
            with shard.in_use():
                await asyncio.sleep(0.5)
                handled.append(item)

    receiving = asyncio.create_task(executor.receive({"here": range(8)}, handle))
    await cluster.advance(0.1)
    executor.owned("here").finish()
    assert (await receiving, handled) == (["here"], list(range(8)))


async def test_a_task_that_outlives_its_handler_begins_no_block_in_a_stopping_shard(fleet):
    async def later(shard):
        await asyncio.sleep(0)
        with shard.in_use():
            pass

    async def handle(shard, tasks):
        shard.finish()
        tasks.append(asyncio.create_task(later(shard)))

    tasks = []
    assert await fleet.executors["a"].receive({"here": tasks}, handle) == ["here"]
    with pytest.raises(Misdirected):
        await tasks[0]


@pytest.mark.parametrize(
    ("error", "receipt"),
    [
        (Misdirected("here"), []),
        (KeyError("name"), [{"key": "here", "error": "KeyError('name')"}]),
        (asyncio.CancelledError(), [{"key": "here", "error": "CancelledError()"}]),
    ],
    ids=["rejection", "error", "cancellation"],
)
async def test_only_a_rejection_is_left_out_of_the_receipt(fleet, error, receipt, caplog):
    fleet.errors["here"] = error
    assert await receive(fleet, "here") == receipt
    assert ("batch_handler_failed shard='here'" in caplog.text) == bool(receipt)


async def test_a_batch_that_is_no_mapping_raises(fleet):
    with pytest.raises(TypeError, match="must map each key to its items, got list"):
        await fleet.executors["a"].receive(["here"], fleet.handler("a"))


async def test_a_task_sends_to_shards_whose_state_loads_first_and_which_then_end():
    saved = {}

    async def open_inbox(shard):
        await asyncio.sleep(0.5)
        yield (inbox := [])
        saved[shard.key] = inbox

    async with LocalCluster(policy={"idle_shard_ttl_s": 2}) as cluster, cluster.router() as router:
        executor = Executor(cluster.endpoints, namespace="test", name="a", state=open_inbox)

        async def add(shard, message):
            executor.state(shard).append(message)

        @executor.task
        async def send_once(shard):
            if shard.key == "sender":
                messages = {"sender": 0, "x": 1, "y": 2}
                await Switchboard(executor, router).call_many(messages, add, pytest.fail)
            await asyncio.Event().wait()

        async with executor:
            await router.lookup("sender")
            await cluster.until(lambda: len(saved) == 3)
    assert saved == {"sender": [0], "x": [1], "y": [2]}
