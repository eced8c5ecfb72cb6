"""Stuck keys and lost owners leave room for the others."""

import asyncio
from collections import Counter

import pytest

from shard_coordinator import Method, Overloaded
from shard_coordinator.executor.calls import limits
from shard_coordinator.routing import lanes
from tests.client.calls.fleet import Work, work

upload = Method[bytes, None]("upload")


async def add_uploads(fleet, **options):
    """Return the number of begun calls by key. Only the keys "healthy..." end theirs."""
    executor, begun = fleet.executor("a", finish_timeout_s=1), Counter()

    @executor.serve(upload, **options)
    async def on_upload(shard, _document):
        begun[shard.key] += 1
        await asyncio.sleep(0.1 if shard.key.startswith("healthy") else 1000)

    await fleet.enter(executor)
    return begun


@pytest.mark.parametrize(
    ("limit", "size"), [(("_CALLS_MAX", 200), 0), (("_HELD_BYTES_MAX", 200_000), 997)]
)
@pytest.mark.parametrize("stuck_count", [1, 20])
async def test_stuck_keys_leave_a_share_to_the_others(fleet, monkeypatch, limit, size, stuck_count):
    monkeypatch.setattr(limits, *limit)
    begun, document = await add_uploads(fleet), bytes(size)
    for key in range(stuck_count):
        count = 40 if key else 210
        await asyncio.gather(
            *(fleet.start(key, document, upload, timeout_s=2) for _ in range(count))
        )
    assert begun["0"] == 200  # one key may take the whole limit
    assert type(await fleet.start("0", document, upload)) is Overloaded
    results = await fleet.router.ask_many({f"healthy {n}": document for n in range(10)}, upload)
    assert (len(results.values), results.errors) == (10, {})


async def test_the_reserve_is_bounded(fleet, monkeypatch):
    monkeypatch.setattr(limits, "_CALLS_MAX", 20)
    begun = await add_uploads(fleet)
    await fleet.router.ask_many(dict.fromkeys(range(50), b""), upload, timeout_s=5)
    assert begun.total() == 30


async def test_a_programs_own_max_calls_is_never_exceeded(fleet):
    begun = await add_uploads(fleet, max_calls=20)
    await fleet.router.ask_many(dict.fromkeys(range(50), b""), upload, timeout_s=5)
    assert begun.total() == 20


@pytest.mark.parametrize("fault", ["killed", "stuck"])
@pytest.mark.parametrize("keys", ["ab", "ba", "mixed"])
async def test_a_batch_sends_the_keys_of_healthy_owners(fleet, monkeypatch, fault, keys):
    monkeypatch.setattr(lanes, "_OPEN_CALLS_MAX", 4)
    await fleet.add("a", finish_timeout_s=1), await fleet.add("b")
    order = "ab" * 12 if keys == "mixed" else keys[0] * 12 + keys[1] * 12
    owners = {f"k{number}": name for number, name in enumerate(order)}
    await fleet.cluster.place(owners)
    await fleet.cluster.advance(2)  # the router learns the owners
    if fault == "killed":
        await fleet.cluster.kill("a")
    requests = {key: Work(sleep_s=60 if name == "a" else 0.1) for key, name in owners.items()}
    results = await fleet.router.ask_many(requests, work, timeout_s=2)
    assert list(results.values) == [key for key, name in owners.items() if name == "b"]
    assert len(results.errors) == 12


@pytest.mark.parametrize("keys", [range(24), range(23, -1, -1)], ids=["known first", "new first"])
async def test_known_and_new_keys_of_a_batch_do_not_overload_their_owner(fleet, monkeypatch, keys):
    monkeypatch.setattr(lanes, "_OPEN_CALLS_MAX", 4)
    executor = fleet.cluster.executor("a")

    @executor.serve(slow := Method[None, None]("slow"), max_calls=4)
    async def on_slow(_shard, _request):
        await asyncio.sleep(1)

    async with executor:
        for batch in range(12), keys:
            assert not (await fleet.router.ask_many(dict.fromkeys(batch), slow)).errors


async def test_a_lost_owner_leaves_room_for_the_new_keys_of_a_batch(fleet, monkeypatch):
    monkeypatch.setattr(lanes, "_OPEN_CALLS_MAX", 4)
    await fleet.add("a", finish_timeout_s=1), await fleet.add("b")
    await fleet.cluster.place(dict.fromkeys(range(12), "a"))
    await fleet.cluster.operator().cordon_executor("test", "a")
    await fleet.cluster.advance(2)
    requests = {key: Work(sleep_s=60 if key < 12 else 0.1) for key in range(24)}
    results = await fleet.router.ask_many(requests, work, timeout_s=3)
    assert list(results.values) == [*range(12, 24)]
