"""A key ends before its idle timeout only if nothing can be lost, or the program allows it.

`serving` runs one middleware on a `LocalCluster`, in virtual time. Its handler is a function from
the request's state to a status.
"""

import asyncio
import contextlib
import itertools

import pytest

from shard_coordinator import Stored
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.testing import LocalCluster


class Service:
    def __init__(self, cluster, handle, options):
        self.cluster, self._handle = cluster, handle
        self.app = ShardMiddleware(
            self._run, namespace="test", endpoints=cluster.endpoints, key="/{key}", **options
        )

    async def _run(self, scope, receive, send):
        if scope["type"] == "lifespan":
            for phase in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{phase}.complete"})
            return
        await send({"type": "http.response.start", "status": self._handle(scope["state"])})
        await send({"type": "http.response.body"})

    async def get(self, key):
        sent = asyncio.Queue()
        scope = {"type": "http", "method": "GET", "path": f"/{key}", "headers": []}
        await self.app(scope, asyncio.Future, sent.put)
        return sent.get_nowait()["status"]

    async def keys(self):
        """Also those without an owner."""
        async with self.cluster.operator() as operator:
            return sorted([shard.key async for shard in operator.shards("test")])

    async def lose_lease(self):
        self.cluster.down()
        await asyncio.sleep(13)
        self.cluster.up()
        await asyncio.sleep(5)


@contextlib.asynccontextmanager
async def serving(handle=lambda _state: 200, policy=None, **options):
    async with LocalCluster(policy=policy) as cluster:
        service, inbox, outbox = Service(cluster, handle, options), asyncio.Queue(), asyncio.Queue()
        lifespan = asyncio.create_task(service.app({"type": "lifespan"}, inbox.get, outbox.put))
        inbox.put_nowait({"type": "lifespan.startup"})
        assert (await outbox.get())["type"] == "lifespan.startup.complete"
        try:
            yield service
        finally:
            inbox.put_nowait({"type": "lifespan.shutdown"})
            await lifespan


async def in_memory(_shard):
    yield {}


async def with_a_task(_shard):
    task = asyncio.create_task(asyncio.Event().wait())
    yield
    task.cancel()


class Counters:
    def __init__(self, **limits):
        self.rows, self.is_down = {}, False
        self.store = Stored(self._load, self._save, **limits)

    async def _load(self, _shard, key):
        return {"count": self.rows.get(key, 0)}

    async def _save(self, _shard, key, value):
        if self.is_down:
            raise ConnectionError("the database is down")
        self.rows[key] = value["count"]


def count(state):
    state["shard_state"]["count"] += 1
    return 200


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("state", "options", "status"),
    [
        (in_memory, {"idle_timeout_s": 600}, 503),
        (None, {"idle_timeout_s": 600}, 503),
        (in_memory, {"min_idle_s": 0.5}, 200),
        (with_a_task, {"min_idle_s": 0.5}, 200),
        (Stored, {}, 503),
        (Stored, {"idle_timeout_s": 600}, 200),
        (Stored, {"policy": {"idle_shard_ttl_s": 600}}, 200),
        (Stored, {"idle_timeout_s": 600, "min_idle_s": 60}, 503),
    ],
)
async def test_which_programs_make_room(state, options, status):
    state = Counters().store if state is Stored else state
    async with serving(state=state, max_shards=1, timeout_s=10, **options) as service:
        assert [await service.get(key) for key in ("old", "new")] == [200, status]


@pytest.mark.heavy
async def test_new_keys_get_places_although_every_tenth_save_fails():
    async def failing_at_times(_shard):
        yield
        if next(stops) % 10 == 0:
            raise OSError("the save has failed")

    async def get(number):
        await asyncio.sleep(number / 10)
        return await service.get(number)

    stops = itertools.count()
    async with serving(state=failing_at_times, max_shards=10, min_idle_s=0.5) as service:
        assert set(await asyncio.gather(*map(get, range(150)))) == {200}


def test_hashed_shards_cannot_make_room():
    with pytest.raises(ValueError, match="min_idle_s cannot be combined with shard_count"):
        ShardMiddleware(None, namespace="test", key="/{key}", shard_count=8, min_idle_s=0)


def not_found(_state):
    return 404


def not_ready(state):
    with state["shard"].in_use():
        return 404


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("handle", "options", "status"),
    [
        (not_found, {}, 404),
        (not_found, {"idle_timeout_s": 600}, 503),
        (not_found, {"policy": {"idle_shard_ttl_s": 600}}, 503),
        (not_found, {"min_idle_s": 120}, 503),
        (not_ready, {}, 503),
    ],
)
async def test_a_key_that_was_never_found_ends_only_if_the_program_says_nothing(
    handle, options, status
):
    async with serving(handle, state=in_memory, max_shards=1, **options) as service:
        assert [await service.get(key) for key in ("old", "new")] == [404, status]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"min_idle_s": 0.5}, 404),
        ({"min_idle_s": 0.5, "idle_timeout_s": 600}, 404),
        ({"min_idle_s": 120}, 503),
    ],
)
async def test_min_idle_s_lets_a_key_that_was_never_found_leave_a_full_namespace(options, status):
    async with serving(not_found, {"max_shards": 1}, state=in_memory, **options) as service:
        assert [await service.get(key) for key in ("old", "new")] == [404, status]


@pytest.mark.heavy
async def test_a_key_that_restarts_after_a_lost_lease_may_have_been_found():
    async with serving(state=in_memory, max_shards=1) as service:
        await service.get("old")
        await service.lose_lease()
        assert await service.get("new") == 503


@pytest.mark.heavy
@pytest.mark.parametrize("options", [{}, {"idle_timeout_s": 600}], ids=["default", "timeout"])
async def test_a_key_whose_restart_fails_after_a_lost_lease_has_started_before(options):
    is_down = False

    async def subscription(_shard):
        if is_down:
            raise ConnectionError("the database is down")
        yield

    async with serving(state=subscription, timeout_s=5, **options) as service:
        await service.get("old")
        is_down = True
        await service.lose_lease()
        assert await service.get("never-started") == 503
        await asyncio.sleep(90)
        assert await service.keys() == ["old"]


@pytest.mark.heavy
@pytest.mark.parametrize("ends", ["for room", "timeout"])
@pytest.mark.parametrize("changed_by", ["request", "task"])
async def test_an_unsaved_key_does_not_end_while_its_database_is_down(ends, changed_by):
    counters, states = Counters(save_within_s=60), []

    def handle(state):
        states.append(state)
        return count(state) if changed_by == "request" else 200

    options = {"max_shards": 1, "timeout_s": 5, "idle_timeout_s": 2 if ends == "timeout" else 600}
    async with serving(handle, state=counters.store, **options) as service:
        await service.get("old")
        counters.is_down = True
        if changed_by == "task":
            await asyncio.sleep(1)
            count(states[0])
        await (asyncio.sleep(5) if ends == "timeout" else service.get("new"))
        counters.is_down = False
        assert states[0]["shard"].may_act()  # a stop would give up its save at some time
        await service.cluster.until(lambda: counters.rows.get("old") == 1)


async def test_a_key_that_a_task_keeps_changing_is_in_use():
    counters, tasks = Counters(), {}

    async def work(state):
        for _ in range(20):
            await asyncio.sleep(0.3)
            count(state)

    def handle(state):
        if state["shard"].key == "busy":
            tasks["busy"] = asyncio.create_task(work(state))
        return 200

    async with serving(handle, state=counters.store, max_shards=1, idle_timeout_s=600) as service:
        assert [await service.get(key) for key in ("busy", "new")] == [200, 200]
        assert counters.rows == {"busy": 20}


@pytest.mark.parametrize("tick_s", [0.1, 2])
async def test_a_task_that_never_stops_changing_a_key_does_not_prevent_its_timeout(tick_s):
    counters, states = Counters(save_within_s=60), []

    def handle(state):
        states.append(state)
        return 200

    async with serving(handle, state=counters.store, idle_timeout_s=8) as service:
        await service.get("room")
        ticks, ends_at = 0, service.cluster.now() + 12
        while states[0]["shard"].may_act():
            assert service.cluster.now() < ends_at
            count(states[0])
            ticks += 1
            await asyncio.sleep(tick_s)
        await service.cluster.until(lambda: counters.rows == {"room": ticks})


@pytest.mark.heavy
async def test_a_new_key_does_not_wait_until_all_others_are_saved():
    counters = Counters(save_within_s=600)
    async with serving(count, state=counters.store, max_shards=400, idle_timeout_s=600) as service:
        await asyncio.gather(*map(service.get, range(400)))
        await asyncio.sleep(5)
        assert await service.get("new") == 200
        assert 0 < len(counters.rows) < 300
