"""A `sys.exit()` in async user code, as from a handler for SIGTERM, ends a worker after its saves.

The tests of tasks, jobs and health checks show that those contain it.
"""

import asyncio
import contextlib
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvicorn

from shard_coordinator import Executor, Method, ShardCoordinatorError, Stored
from shard_coordinator.asgi.servers.signals import ExitSignals
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

CALLBACKS = ["on_start", "generator", "load", "keys", "wake_in"]
HANDLERS = ["receive", "there", "method"]
ADD = Method[int, None]("add")


def exit_once(number, _frame):
    signal.signal(number, signal.SIG_DFL)
    sys.exit(3)


@pytest.fixture(autouse=True)
def handler_for_sigterm():
    """It is the only one, whatever a background job or an earlier test's server has installed."""
    handlers = {
        signal.SIGTERM: exit_once,
        signal.SIGINT: signal.default_int_handler,
        signal.SIGHUP: signal.SIG_IGN,
        signal.SIGQUIT: signal.SIG_DFL,
    }
    previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


class Worker:
    """Its shard "other" has a slow save. The code in `places` exits for the shards "busy-N"."""

    def __init__(self, *places):
        self.places, self.events, self.is_armed = places, [], False

    def arrive(self, place, key="busy"):
        if self.is_armed and place in self.places and key.startswith("busy"):
            self.exit()

    def exit(self):
        sys.exit(3)

    async def on_start(self, shard):
        self.arrive("on_start", shard.key)

    async def save(self, shard, *_):
        self.arrive("on_stop", shard.key)
        await asyncio.sleep(1)
        self.events.append(f"saved {shard.key}")

    async def generator(self, shard):
        self.arrive("generator", shard.key)
        try:
            yield {}
        finally:
            await self.save(shard)

    async def load(self, shard, _key):
        self.arrive("load", shard.key)
        return {}

    async def keys(self):
        self.arrive("keys")
        return ["other"]

    async def handle(self, *_):
        self.arrive(self.places[0])

    def wake_in(self, shard):
        self.arrive("wake_in", shard.key)
        return 0

    def executor(self, cluster):
        options = {"on_start": self.on_start, "on_stop": self.save}
        options = {
            "generator": {"state": self.generator},
            "load": {"state": Stored(self.load, self.save)},
            "keys": options | {"keys": self.keys},
            "wake_in": options | {"idle_timeout_s": 5},
        }.get(self.places[0], options)
        executor = Executor(cluster.endpoints, namespace="test", name="a", address="a:1", **options)
        executor.serve(ADD)(self.handle)
        if "wake_in" in self.places:
            executor.wake_in(self.wake_in)
        return executor

    async def request(self, executor, router, key):
        with contextlib.suppress(ShardCoordinatorError):
            await router.lookup(key)
            match self.places[0]:
                case "receive":
                    await executor.receive({key: 1}, self.handle)
                case "there":
                    await router.call_many({key: 1}, self.handle)
                case "method":
                    await router.ask(key, ADD, 1)

    async def serve(self):
        async with (
            LocalCluster() as cluster,
            cluster.router() as router,
            self.executor(cluster) as executor,
        ):
            await router.lookup("other")
            await cluster.until(lambda: executor.owned("other"))
            if "load" in self.places:
                executor.state(executor.owned("other"))["count"] = 1
            self.is_armed = True
            requests = [self.request(executor, router, f"busy-{number}") for number in range(3)]
            await asyncio.gather(cluster.advance(70), *requests)
            self.events.append("served on")

    def run(self):
        asyncio.run(self.serve())


@pytest.mark.parametrize("place", [*CALLBACKS, *HANDLERS])
@pytest.mark.parametrize("also", [(), ("on_stop",)])
def test_the_worker_saves_and_exits(place, also):
    worker = Worker(place, *also)
    with pytest.raises(SystemExit, match="3"):
        worker.run()
    assert "saved other" in worker.events
    assert "served on" not in worker.events


def test_an_exit_in_stop_code_waits_until_the_executor_has_left():
    worker = Worker("on_stop")
    with pytest.raises(SystemExit, match="3"):
        worker.run()
    assert worker.events == ["served on", "saved other"]


@pytest.mark.parametrize("place", ["on_start", *HANDLERS])
def test_outside_the_main_thread_it_only_fails_that_code(place):
    worker = Worker(place)
    with ThreadPoolExecutor() as pool:
        pool.submit(worker.run).result()
    assert {"served on", "saved other"} <= set(worker.events)


def test_a_signal_handler_that_removes_itself_ends_the_worker():
    worker = Worker("method")
    worker.exit = lambda: exit_once(signal.SIGTERM, None)
    with pytest.raises(SystemExit, match="3"):
        worker.run()


@pytest.mark.parametrize(
    ("place", "has_uvicorn"), [("on_start", False), ("method", False), ("method", True)]
)
def test_without_a_signal_handler_that_may_exit_it_only_fails_that_code(place, has_uvicorn):
    server = uvicorn.Server(uvicorn.Config(None, log_config=None))
    signal.signal(signal.SIGTERM, server.handle_exit if has_uvicorn else signal.SIG_DFL)
    worker = Worker(place)
    worker.run()
    assert {"served on", "saved other"} <= set(worker.events)


def test_the_middlewares_own_signal_handlers_do_not_count():
    async def serve():
        with contextlib.closing(ExitSignals(lambda: None, has_lifespan=True)):
            await worker.serve()

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    worker = Worker("on_start")
    asyncio.run(serve())
    assert {"served on", "saved other"} <= set(worker.events)
