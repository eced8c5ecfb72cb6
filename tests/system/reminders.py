"""A service whose keys sleep, for the tests that real nodes keep every wake.

Half of its keys are due a few seconds after each end, and the others in an hour.
"""

from shard_coordinator import Executor, Operator, Router
from tests.waiting import until

NAMESPACE = "reminders"
SETTINGS = f"""
[namespaces.{NAMESPACE}]
kind = "open"
policy = {{ lease_ttl_s = 4.0, heartbeat_interval_s = 0.5, initial_hold_s = 0.0 }}
"""
WAIT_S = 90


class Reminders:
    def __init__(self):
        self.keys, self.starts = set(), []
        self._executors = 0

    @property
    def soon_keys(self):
        return {key for key in self.keys if key.startswith("soon")}

    def executor(self, urls, *, has_wakes=True):
        self._executors += 1
        name = f"e{self._executors}"
        executor = Executor(urls, namespace=NAMESPACE, name=name, idle_timeout_s=1)

        @executor.shard
        async def run(shard):
            self.starts.append(shard.key)
            yield

        if has_wakes:
            executor.wake_in(lambda shard: 3 if shard.key in self.soon_keys else 3600)
        return executor

    async def add(self, urls, count=10):
        """Start new keys. An executor must be running."""
        first = len(self.keys)
        keys = {f"{when}-{first + n}" for when in ("soon", "later") for n in range(count)}
        self.keys |= keys
        async with Router(urls, namespace=NAMESPACE) as router:
            for key in keys:
                await router.lookup(key, timeout_s=WAIT_S)
        await until(lambda: keys <= set(self.starts), within_s=WAIT_S)

    async def fall_asleep(self, operator: Operator, executor: Executor):
        """Return the time of each key, once all sleep. None wakes on a cordoned executor."""
        await operator.cordon_executor(NAMESPACE, executor.name)

        async def all_wakes():
            wakes = await wakes_of(operator)
            return wakes.keys() == self.keys and wakes

        return await until(all_wakes, within_s=WAIT_S)

    async def expect_wakes(self, urls, wakes):
        """Assert that the nodes have exactly these, and start the due keys without a lookup."""
        async with Operator(urls, timeout_s=WAIT_S) as operator:
            assert await wakes_of(operator) == wakes
        self.starts.clear()
        async with self.executor(urls):
            await until(lambda: self.soon_keys <= set(self.starts), within_s=WAIT_S)
        assert set(self.starts) == self.soon_keys


async def wakes_of(operator: Operator):
    return {one.key: one.asleep_until async for one in operator.wakes(NAMESPACE)}
