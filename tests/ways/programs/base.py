"""What the programs of all ways share."""

import asyncio

from shard_coordinator import LoadRecorder, Switchboard, blocking
from tests.ways.bodies import UserCode
from tests.ways.record import KEY, NAMESPACE
from tests.ways.setups import OWN_FINALLY, States

FINISH_S = 12.0
"""Replaces the default `finish_timeout_s` of 5 minutes. The default of 5 s is left alone."""
IDLE_S = 10.0
"""The `idle_timeout_s` with the body "use"."""
WAKE_S = 1.5


class Program:
    """One process of a scene. A subclass says how the kit comes to run `self.code`.

    Each scene has two. The first, "a", has the shard and runs the piece, and "b" takes it over.
    Both offer the async and the blocking classes, which share one event loop.
    """

    role: str
    """One of "request", "task", "job", "start", "stop", "sender" and "helper"."""
    has_state = True  # whether running work of this way can reach the shard's value
    has_task = False  # whether `work` or `work_plain` runs as its task
    has_long_limit = False  # whether the way makes the default `finish_timeout_s` 5 minutes
    own_limit_s = None  # if another time limit applies
    is_in_own_thread = False  # whether plain code runs in a thread that the kit has not started
    is_called_by_a_shard = False
    is_transaction = False
    waits_for_save = False  # whether the kit holds its answer until a store has the change
    is_typed_call = False
    takes_effect_once = False  # whether the kit repeats it until one run has been saved
    can_be_killed = True
    needs_key_list = False
    starts_processes = False
    stops_itself = False

    @classmethod
    def bodies_under(cls, stop):
        return stop.bodies

    @classmethod
    def allows(cls, _scene):
        """Whether a scene makes sense for this way. Never leave one out because it fails."""
        return True

    def __init__(self, world, name):
        self.world, self.scene, self.record = world, world.scene, world.record
        self.name, self.is_first = name, name == "a"
        self.is_plain = self.scene.way.is_plain
        self.code, self.states = UserCode(self), States(self)
        self.must_leave = asyncio.Event()

    # For subclasses

    def options(self):
        """Return the options of the executor."""
        scene, options = self.scene, self.states.options()
        if scene.has_long_limit:
            options["finish_timeout_s"] = FINISH_S
        if scene.stop.needs_key_list:
            options |= {"keys": self.list_keys, "keys_interval_s": 0.5}
        if self.is_first and scene.stop.name in ("idle", "sleep"):
            options["idle_timeout_s"] = 2.0
        if self.is_first and scene.body == "use":
            options["idle_timeout_s"] = IDLE_S
        if self.is_first and scene.body == "cpu":
            options["recorder"] = self.recorder = LoadRecorder()
        return options

    def register(self, executor):
        """Register the way's functions, before the executor is entered."""

    def register_wake(self, registry):
        if self.is_first and self.scene.stop.name == "sleep":
            registry.wake_in(lambda shard: WAKE_S if shard.key == KEY else None)

    async def call(self, key):
        """Make one request, and return None or a `BatchResult`. Any text describes a failure."""
        raise NotImplementedError

    async def create(self, key):
        """Make a shard start that is on no list."""
        self.world.spawn(self.world.result_of(self.world.second.router.lookup(key)))

    async def work(self, _shard, _state):
        """The task's code, between its own load and save if it has them."""
        await asyncio.Future()

    def work_plain(self, shard, _state):
        self._wait_in_thread(shard)

    async def beside_generator(self, shard):
        """Runs in the task group of the shard's generator."""

    async def list_keys(self):
        return list(self.world.listed.items())

    # The life of the process

    async def run(self, joined):
        """Run until `must_leave` is set. The future `joined` gets the executor's name."""
        self.world.framework.enter_main_thread()
        self.plain_router = blocking.Router(self.world.cluster.endpoints, namespace=NAMESPACE)
        self.router = self.plain_router._inner
        async with self.router:
            await self.router.ready()
            await self.run_executor(joined)
            if self.is_first:
                self.record.left_at = self.world.now()
            await asyncio.Future()  # its callers go on

    async def run_executor(self, joined):
        name, endpoints = self.name, self.world.cluster.endpoints
        self.plain_executor = blocking.Executor(
            endpoints, namespace=NAMESPACE, name=name, address=name, host=name, **self.options()
        )
        self.executor = self.plain_executor._inner
        self.board = Switchboard(self.executor, self.router)
        self.plain_board = blocking.Switchboard(self.plain_executor, self.plain_router)
        if self.scene.setup.holder == "@shard":
            self.executor.shard(self.states.generator)
        self._register_task()
        self.register(self.executor)
        self.register_wake(self.executor)
        async with self.executor:
            joined.set_result(name)
            await self.must_leave.wait()

    def _register_task(self):
        setup = self.scene.setup
        if setup is OWN_FINALLY:
            task = self._plain_task_with_finally if self.is_plain else self._task_with_finally
            self.executor.task(task, stops_itself=self.stops_itself)
        elif self.has_task:
            task = self._plain_task if self.is_plain else self._task
            self.executor.task(task, stops_itself=self.stops_itself)
        elif setup.companion == "plain task":
            self.executor.task(self._wait_in_thread)
        elif setup.companion:
            self.executor.task(self._companion, stops_itself=setup.companion == "stops_itself")

    async def _task(self, shard, state):
        await self.work(shard, state)

    def _plain_task(self, shard, state):
        is_wrapped = self.scene.body == "wrapped"
        return self.work(shard, state) if is_wrapped else self.work_plain(shard, state)

    async def _task_with_finally(self, shard):
        state = await self.states.start(shard)
        try:
            await self.work(shard, state)
        finally:
            await self.states.stop(shard)

    def _plain_task_with_finally(self, shard):
        if self.scene.body == "wrapped":
            return self._task_with_finally(shard)
        state = self.states.start_plain(shard)
        try:
            return self.work_plain(shard, state)
        finally:
            self.states.stop_plain(shard)

    async def _companion(self, shard):
        stops_itself = self.scene.setup.companion == "stops_itself"
        await (shard.wanted_elsewhere() if stops_itself else asyncio.Future())

    def _wait_in_thread(self, shard):
        while not shard.wait_for_stop(0):
            self.world.sleep(1.0)
