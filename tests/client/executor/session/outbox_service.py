"""A service with an outbox for each key, on a `LocalCluster`, and faults for its idle reports.

A message is `[due, name]`, and each shard's task sends those that are due. With `wakes`, the
service tells the kit when the next one is. `rows` is its database.
"""

import asyncio
import contextlib
import copy

from shard_coordinator import Executor, Misdirected, Stored
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.testing import LocalCluster

IDLE_S = 10


class OutboxService:
    def __init__(self, cluster, stack, *, wakes):
        self.cluster, self._stack, self._wakes = cluster, stack, wakes
        self.workers, self.rows, self.accepted = {}, {}, set()
        self.late_s = {}
        """By message, how long after its time it was sent."""
        self.starts = []
        """The key and the `last_stop_was_clean` of each run of the task."""
        self.is_database_down = False
        self.clean_up = None
        """Awaited with the shard and its state when the task ends."""
        self.are_polls_held = False
        self._deliver, self._reports_to_lose = cluster.wire._deliver, []
        cluster.wire._deliver = self._deliver_with_faults

    @property
    def namespace(self):
        return self.cluster._node.state.namespaces["test"]

    @property
    def unsent(self):
        return self.accepted - self.late_s.keys()

    async def _load(self, _shard, key):
        if self.is_database_down:
            raise ConnectionError("the database is down")
        return copy.deepcopy(self.rows.get(key, []))

    async def _save(self, _shard, key, value):
        if self.is_database_down:
            raise ConnectionError("the database is down")
        self.rows[key] = copy.deepcopy(value)

    async def _send_due(self, shard, state):
        self.starts.append((shard.key, shard.last_stop_was_clean))
        try:
            while True:
                if state and min(state)[0] <= self.cluster.now():
                    with shard.in_use():
                        due, name = message = min(state)
                        late_s = self.cluster.now() - due
                        await asyncio.sleep(0.5)
                        self.late_s.setdefault(name, late_s)
                        state.remove(message)
                else:
                    await asyncio.sleep(0.5)
        finally:
            if self.clean_up is not None:
                await self.clean_up(shard, state)

    def next_message(self, _shard, state):
        return min(state)[0] - self.cluster.now() if state else None

    async def add(self, name, *, wakes=None, **options):
        store = Stored(self._load, self._save)
        options = {"namespace": "test", "idle_timeout_s": IDLE_S, **options}
        worker = Executor(self.cluster.endpoints, name=name, state=store, **options)
        worker.task(self._send_due)
        if self._wakes if wakes is None else wakes:
            worker.wake_in(lambda shard, state: self.next_message(shard, state))  # noqa: PLW0108 - tests replace it
        self.workers[name] = await self._stack.enter_async_context(worker), store

    def shard(self, key):
        return next(filter(None, (one.owned(key) for one, _ in self.workers.values())), None)

    async def accept(self, key, name, *, in_s=0, count=1):
        """Save messages at this executor."""
        worker, store = self.workers[name]
        if (shard := worker.owned(key)) is None:
            raise Misdirected(key)
        names = [f"{key} {len(self.accepted) + number}" for number in range(count)]
        async with store.use(shard) as stored:
            stored.value.extend([self.cluster.now() + in_s, one] for one in names)
            await stored.save()
        self.accepted.update(names)

    async def post(self, *keys, **options):
        async with self.cluster.router() as router:
            for key in keys:
                await router.call(key, lambda to: self.accept(to.key, to.executor, **options))

    async def until_all_have_ended(self):
        await self.cluster.until(lambda: not self.namespace.shards, within_s=120)

    async def expect_all_sent(self):
        """Wait until nothing is left to do, now or later."""
        await self.cluster.until(
            lambda: not (self.namespace.shards or self.namespace.wakes.by_key), within_s=600
        )
        assert self.accepted
        assert not self.unsent

    async def crash(self):
        for name in list(self.workers):
            await self.cluster.kill(name)
            del self.workers[name]
            await self.add(f"{name}x")

    async def deploy(self, **options):
        for name in list(self.workers):
            await self.add(f"{name}x", **options)
            await self.workers.pop(name)[0].leave()

    async def lose_next_report(self, *, is_committed):
        """Return once an idle report, or the response to it, is lost. Polls are held from then."""
        self._reports_to_lose.append(is_committed)
        await self.cluster.until(lambda: not self._reports_to_lose)
        await self.cluster.settle()

    async def _deliver_with_faults(self, method, parts, headers, body):
        if self._reports_to_lose and parts.path.endswith("/acks") and b'"idle"' in body:
            self.are_polls_held = True
            if self._reports_to_lose.pop():
                await self._deliver(method, parts, headers, body)
            raise TransportFailed("lost", was_sent=True)
        response = await self._deliver(method, parts, headers, body)
        while self.are_polls_held and parts.path.endswith("/assignments"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return response


@contextlib.asynccontextmanager
async def outbox_service(*, wakes, policy=None, **options):
    """Yield the service, with the executor "a"."""
    async with LocalCluster(policy=policy) as cluster, contextlib.AsyncExitStack() as stack:
        service = OutboxService(cluster, stack, wakes=wakes)
        await service.add("a", **options)
        yield service
