"""What surrounds the two processes of a scene: the cluster, a database, servers and callers."""

import asyncio
import contextlib
import contextvars
import dataclasses
import json
import logging
import threading

from shard_coordinator import BatchResult, NotFound
from shard_coordinator.testing import LocalCluster
from tests.ways.frameworks import framework_of
from tests.ways.record import KEY, NAMESPACE, Answer, Record


class World:
    def __init__(self, scene, folder):
        self.scene, self.folder, self.record = scene, folder, Record()
        self.framework = framework_of(scene)()
        self.rows = {}  # the database, by key
        self.is_database_down = False
        self.listed = {}  # the program's list of keys, with their versions
        self.processes = {}  # by name, which is also the address
        self.is_use_due = False  # tells a loop when to run the body "use"
        self._tasks = set()

    async def begin(self):
        """Start the cluster and both processes. Only the first takes shards."""
        self._loop, self._began_at = asyncio.get_running_loop(), 0.0
        logging.getLogger().handlers[:] = [_LogRecorder(self)]
        self.cluster = await LocalCluster().__aenter__()
        self._began_at, self.operator = self._loop.time(), self.cluster.operator()
        self._count_interruptions()
        self.first, self.first_name = await self._join("a")
        self.second, _ = await self._join("b")
        await self.operator.cordon_executor(NAMESPACE, "b")

    async def _join(self, name):
        process = self.processes[name] = self.scene.program(self, name)
        joined = self._loop.create_future()
        running = self.spawn(process.run(joined))
        await asyncio.wait({running, joined}, return_when=asyncio.FIRST_COMPLETED)
        return process, (running if running.done() else joined).result()

    def _count_interruptions(self):
        send = self.cluster.wire.request

        async def request(method, url, headers, body):
            response = await send(method, url, headers, body)
            if url.endswith("/heartbeat"):
                self.record.interrupted += json.loads(body).get("interrupted", 0)
            return response

        self.cluster.wire.request = request

    async def create(self, key):
        if self.scene.stop.needs_key_list or self.scene.program.needs_key_list:
            self.listed[key] = 1
        else:
            await self.first.create(key)

    async def views(self):
        """Return all that an operator can see, as text."""
        operator, views = self.operator, []
        for view in (
            operator.shard(NAMESPACE, KEY),
            operator.executors(NAMESPACE),
            operator.jobs(NAMESPACE),
            operator.events(NAMESPACE, limit=200),
        ):
            with contextlib.suppress(NotFound):
                views.append(repr(await view))
        return "\n".join(views)

    # Time

    def now(self):
        return round(self._loop.time() - self._began_at, 6)

    def sleep(self, seconds):
        """Block a thread for virtual time."""
        self.blocking(asyncio.sleep)(seconds)

    async def wait_until(self, condition, within_s):
        """Return whether the condition came true. If not, a promise will say what is wrong."""
        ends_at = self.now() + within_s
        while not condition() and self.now() < ends_at:  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.25)
        return bool(condition())

    # Tasks and threads that do not belong to the kit. Each begins with an empty context.

    def spawn(self, work):
        self._tasks.add(task := self._loop.create_task(work, context=contextvars.Context()))
        return task

    def call_soon(self, function, *args):
        """Call a function on the event loop. Any thread may ask for that."""
        self._loop.call_soon_threadsafe(function, *args, context=contextvars.Context())

    def blocking(self, function):
        """Return a coroutine function as a function that a thread can call."""

        def call(*args):
            start = asyncio.run_coroutine_threadsafe
            return contextvars.Context().run(start, function(*args), self._loop).result()

        return call

    async def in_server_task(self, work):
        """Run a request as a server does: it goes on if its caller is cancelled."""

        async def serve():
            try:
                return await work
            except (SystemExit, asyncio.CancelledError) as error:
                raise OSError(repr(error)) from None

        return await asyncio.shield(self.spawn(serve()))

    async def in_server_thread(self, function, *args, **options):
        """Call a function as a server with a thread for each request does."""
        ended = self._loop.create_future()

        def serve():
            try:
                with self.framework.request():
                    outcome = function(*args, **options), None
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                outcome = None, error
            self.call_soon(ended.set_result, outcome)

        threading.Thread(target=serve, daemon=True, context=contextvars.Context()).start()
        result, error = await asyncio.shield(ended)
        if error is not None:
            raise error if isinstance(error, Exception) else OSError(repr(error))
        if asyncio.iscoroutine(result):
            result.close()
            return "a coroutine"
        return result

    # Callers

    async def call(self, key=KEY):
        """Make a request as the way's caller does, and record the result."""
        is_judged = key == KEY and self.scene.program.waits_for_save
        if is_judged:
            self.record.answers.append(answer := Answer())
        try:
            result = await self.result_of(self.first.call(key))
        except asyncio.CancelledError:
            result = "CancelledError"
        self.record.results.append(result)
        if is_judged:
            answer.result, answer.at, answer.saved = result, self.now(), self.first.states.saved()

    async def result_of(self, call):
        """Return what a caller learns: "delivered", an error's name, or a `BatchResult`'s field."""
        try:
            result = await call
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is the result
            return type(error).__name__
        if isinstance(result, BatchResult):
            names = (field.name for field in dataclasses.fields(result))
            return next(name for name in names if getattr(result, name))
        return result or "delivered"


class _LogRecorder(logging.Handler):
    def __init__(self, world):
        super().__init__(logging.WARNING)
        self._world = world

    def emit(self, entry):
        message = entry.getMessage()
        if not message.startswith("executor_takes_no_shards"):  # the scene's own cordon
            error = repr(entry.exc_info[1]) if entry.exc_info else ""
            self._world.record.logs.append((self._world.now(), f"{message[:300]} {error}"))
