"""An idle shard's state is looked at less often, unless some code is known to have it."""

import asyncio
import contextlib

import pytest

from shard_coordinator import Method, Stored
from shard_coordinator.testing import LocalCluster

KEYS = [f"k{number}" for number in range(6)]
LARGE = 2 << 20  # for each key, so that all skip the most rounds
PHASES = [0.1, 1.7, 3.3, 4.9, 6.5]  # of a change, between two looks

keep = Method[None, None]("keep")


class Service:
    """Its handler leaves each key's value in `kept`."""

    def __init__(self, cluster, router, stack):
        self.cluster, self.router, self.stack = cluster, router, stack
        self.rows, self.kept, self.looks, self.size = {}, {}, 0, LARGE
        self.store = Stored(self.load, self.save, encode=self.encode, decode=self.decode)
        self.executor = cluster.executor("a", state=self.store)

    async def load(self, _shard, _key):
        return []

    async def save(self, _shard, key, value):
        self.rows[key] = value

    def encode(self, value):
        self.looks += 1
        return tuple(value), bytes(self.size)

    def decode(self, data):
        return list(data[0])

    async def start(self):
        @self.executor.serve(keep)
        async def on_keep(shard, _request, state):
            self.kept[shard.key] = state

        await self.stack.enter_async_context(self.executor)
        await self.cluster.place(dict.fromkeys(KEYS, "a"))
        await self.router.ask_many(dict.fromkeys(KEYS), keep)
        await self.cluster.advance(3)

    async def time_to_save(self, key="k0", block=None):
        began_at = self.cluster.now()
        with block or contextlib.nullcontext():
            self.kept[key].append(1)
        while self.rows.get(key) != self.kept[key]:
            assert self.cluster.now() - began_at < 30
            await asyncio.sleep(0.05)
        return self.cluster.now() - began_at


@pytest.fixture
async def service():
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        contextlib.AsyncExitStack() as stack,
    ):
        yield Service(cluster, router, stack)


async def test_large_idle_states_are_rarely_encoded(service):
    await service.start()
    service.looks = 0
    await service.cluster.advance(20)
    assert 2 * len(KEYS) <= service.looks <= 3 * len(KEYS)


@pytest.mark.parametrize("after_s", PHASES)
@pytest.mark.parametrize(("size", "limit_s"), [(LARGE, 10), (100_000, 1)])
async def test_a_stray_change_is_saved_in_time_and_ends_all_rests(service, size, limit_s, after_s):
    service.size = size
    await service.start()
    await service.cluster.advance(after_s)
    assert await service.time_to_save() < limit_s
    for key in KEYS:
        assert await service.time_to_save(key) < 1


@pytest.mark.parametrize("after_s", PHASES[:2])
@pytest.mark.parametrize("way", ["in_use", "open block", "state", "held", "transaction", "use"])
async def test_code_that_is_known_to_have_the_value_is_saved_within_a_second(service, way, after_s):
    await service.start()
    shard, block = service.executor.owned("k0"), None
    if way == "in_use":
        block = shard.in_use()
    elif way == "open block":
        service.stack.enter_context(shard.in_use())
    elif way == "state":
        service.kept["k0"] = service.executor.state(shard)
    elif way == "held":
        service.kept["k0"] = service.store.held(shard).value
    elif way == "transaction":  # what it adds stays live
        async with service.store.held(shard).transaction() as value:
            value.append(0)
    else:
        await service.stack.enter_async_context(service.store.use(shard))
    await service.cluster.advance(2 + after_s)
    assert await service.time_to_save(block=block) < 1


@pytest.mark.parametrize("after_s", PHASES[:2])
@pytest.mark.parametrize("way", ["task", "generator"])
async def test_the_state_of_a_shard_with_its_own_code_never_rests(service, way, after_s):
    async def wait(_shard):
        await asyncio.Future()

    async def state(shard):
        async with service.store.open(shard), service.store.use(shard) as stored:
            yield stored.value

    if way == "task":
        service.executor.task(wait)
    else:
        service.executor = service.cluster.executor("a", state=state)
    await service.start()
    await service.cluster.advance(after_s)
    assert await service.time_to_save() < 1


async def test_a_stop_saves_the_change_of_a_resting_key(service):
    await service.start()
    service.kept["k0"].append(1)
    await service.executor.leave()
    assert service.rows == {"k0": [1]}


async def test_a_flush_finds_the_change_of_a_resting_key_beside_other_keys(service):
    await service.start()
    shard = service.executor.owned("k0")
    async with service.store.use(shard, "k0/other"):
        pass
    await service.cluster.advance(3)
    service.kept["k0"].append(1)
    assert [flush() for flush in shard.activity.flushes.values()] == [True]


async def test_many_keys_in_use_do_not_delay_the_search_for_an_unused_keys_change(service):
    service.size = 0
    await service.start()
    shard = service.executor.owned("k0")
    async with service.store.use(shard, "k0/unused") as stored:
        service.kept["k0/unused"] = stored.value
    for number in range(3000):
        await service.stack.enter_async_context(service.store.use(shard, f"k0/{number}"))
    for _ in range(3):
        await service.cluster.advance(1.5)
        assert await service.time_to_save("k0/unused") < 0.3
