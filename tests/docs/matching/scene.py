"""Producers and consumers, and the events that they live through in a drawn order."""

import asyncio
import itertools
import random
from collections import Counter

import aiohttp

from shard_coordinator import Operator, Router
from tests.ports import free_port

NAMESPACE = "lists"
HOSTS, LISTS, CONSUMERS = 3, 24, 4  # the consumers are per list
HOT_FACTOR = 4
BALANCED = 1.4


def task_load(every_s):
    """Return the load of one task that keeps the first hosts 22 % busy."""
    return 0.22 * every_s * HOSTS / LISTS


class Scene:
    """`site` has `start(name, port)`, `stop(name)` and `kill_leader()`.

    Each request goes to a random host that is in service, as behind a load balancer. An ordinary
    list gets a task about once in `every_s`.
    """

    def __init__(self, site, seed, every_s):
        self.site, self.every_s = site, every_s
        self.draw, self.traffic_draw = random.Random(seed), random.Random(seed)
        self.now = asyncio.get_running_loop().time
        self.ports, self.names = {}, (f"h{number}" for number in itertools.count())
        self.rates = {f"list-{number}": 1 for number in range(LISTS)}
        self.accepted, self.delivered = Counter(), Counter()
        self.is_producing, self.parked = True, None
        self.pauses = Counter()
        """By list, the longest time that adding a task has taken during the current event."""
        self.report = []

    async def play(self, endpoints):
        async with (
            Operator(endpoints) as self.operator,
            Router(endpoints, namespace=NAMESPACE) as self.router,
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as self.http,
            asyncio.TaskGroup() as tasks,
        ):
            for _ in range(HOSTS):
                await self.start_host()
            producers = [tasks.create_task(self.produce(key)) for key in self.rates]
            consumers = [tasks.create_task(self.consume(key)) for key in [*self.rates] * CONSUMERS]
            await asyncio.sleep(30)
            events = [self.hot_host, self.added_host, self.host_drain, self.shard_drain]
            events += [self.rolling_deploy, self.site.kill_leader]
            self.draw.shuffle(events)
            for event in events:
                await self.live_through(event)
            self.is_producing = False
            await asyncio.wait(producers)
            await self.wait_for(lambda: self.delivered >= self.accepted, 10)
            for consumer in consumers:
                consumer.cancel()
        assert not self.accepted - self.delivered, "accepted tasks were lost"
        assert not self.delivered - self.accepted, "tasks were delivered twice"

    async def live_through(self, event):
        self.pauses.clear()
        began_at, before, self.parked = self.now(), await self.epochs(), None
        await event()
        await asyncio.sleep(self.draw.uniform(3, 8))
        await self.wait_for(lambda: self.ratio() < BALANCED, 600)
        ratio = self.ratio()
        assert ratio < BALANCED, f"after {event.__name__}"
        await asyncio.sleep(2)  # for the requests that the last move has delayed
        moved = {key for key, _ in (await self.epochs()).items() - before.items()}
        moved_s, others_s = (
            max((self.pauses[key] for key in keys - {self.parked}), default=0)
            for keys in (moved, self.rates.keys() - moved)
        )
        self.report.append(
            f"{event.__name__}: hottest / mean {ratio:.2f} after {self.now() - began_at:.0f} s;"
            f" longest add {moved_s:.2f} s for {len(moved)} moved, {others_s:.2f} s for others"
        )

    async def epochs(self):
        return {key: (await self.router.lookup(key)).epoch for key in self.rates}

    def lists_on(self, host):
        return [key for key in self.rates if getattr(self.router.owner(key), "host", "") == host]

    def ratio(self):
        hottest = max(sum(map(self.rates.get, self.lists_on(host))) for host in self.ports)
        return hottest * len(self.ports) / sum(self.rates.values())

    async def wait_for(self, is_met, limit_s):
        ends_at = self.now() + limit_s
        while not is_met() and self.now() < ends_at:  # noqa: ASYNC110 - nothing notifies
            await asyncio.sleep(0.5)

    async def post(self, key, verb, **query):
        port = self.traffic_draw.choice([*self.ports.values()])
        url = f"http://127.0.0.1:{port}/lists/{key}/{verb}"
        async with self.http.post(url, params=query) as response:
            await response.read()
        assert response.status in (200, 204, 503)
        if response.status == 503:
            await asyncio.sleep(0.2)
        return response

    async def add(self, key, task):
        began_at = self.now()
        while (await self.post(key, "add", task=task)).status == 503:
            pass
        self.accepted[task] += 1
        self.pauses[key] = max(self.pauses[key], self.now() - began_at)

    async def amid_burst(self, keys, action):
        """Await the action while these lists get many tasks, so that their moves meet requests."""

        async def add_many(key):
            for _ in range(20):
                await self.add(key, f"burst/{key}/{self.now()}")
                await asyncio.sleep(self.traffic_draw.uniform(0, 0.05))

        adding = asyncio.gather(*map(add_many, keys))
        await asyncio.sleep(self.draw.uniform(0.05, 0.2))
        await asyncio.gather(adding, action)

    async def produce(self, key):
        for number in itertools.takewhile(lambda _: self.is_producing, itertools.count()):
            began_at = self.now()
            await self.add(key, f"{key}/{number}")
            gap_s = self.traffic_draw.uniform(0.5, 1.5) * self.every_s / self.rates[key]
            await asyncio.sleep(began_at + gap_s - self.now())

    async def consume(self, key):
        while True:
            response = await self.post(key, "poll", wait_s=self.traffic_draw.uniform(30, 60))
            if response.status == 200:
                self.delivered[await response.json()] += 1

    async def start_host(self):
        name, port = next(self.names), free_port()
        await self.site.start(name, port)
        self.ports[name] = port
        return name

    async def hot_host(self):
        self.rates |= dict.fromkeys(max(map(self.lists_on, self.ports), key=len), HOT_FACTOR)
        assert self.ratio() > BALANCED

    async def added_host(self):
        name = await self.start_host()
        await self.wait_for(lambda: self.lists_on(name), 120)
        assert self.lists_on(name)

    async def host_drain(self):
        host = self.draw.choice([*self.ports])
        drain = self.operator.drain_host(NAMESPACE, host, reason="test", force=True)
        await self.amid_burst(self.lists_on(host), drain)
        await self.wait_for(lambda: not self.lists_on(host), 25)  # less than a poll's time
        assert not self.lists_on(host)
        await self.operator.undrain_host(NAMESPACE, host)

    async def shard_drain(self):
        key = self.parked = self.draw.choice([*self.rates])
        await self.amid_burst([key], self.park_briefly(key))

    async def park_briefly(self, key):
        await self.operator.drain_shard(NAMESPACE, key, reason="test")
        await asyncio.sleep(3)
        await self.operator.undrain_shard(NAMESPACE, key)

    async def rolling_deploy(self):
        for name in [*self.ports]:
            await self.start_host()
            del self.ports[name]
            await asyncio.sleep(0.5)  # for the requests that are on their way to it
            await self.amid_burst(self.draw.sample([*self.rates], 12), self.site.stop(name))
