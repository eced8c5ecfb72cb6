"""No request fails while web workers are replaced.

`workers[NAME].stop()` hands off the shards and deregisters, as a signal does. The server goes on
accepting requests, as in its lame-duck time, until `workers.stop(NAME)`.
"""

import asyncio
import random
import tempfile
from collections import Counter, defaultdict

import pytest
from fastapi import FastAPI, Request

from shard_coordinator import Misdirected
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.asgi.link import members
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.worker import worker
from shard_coordinator.link.identity import Credentials
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

KEYS = [f"k{number}" for number in range(12)]


class Deploy:
    """Workers that count the requests of each key, and clients that use every open server."""

    def __init__(self, workers: WebWorkers, rng):
        self.workers, self.rng = workers, rng
        self.load_s = {key: rng.choice([0, 0, 0.3, worker.OUTAGE_S + 2]) for key in KEYS}
        self.save_s = {key: rng.choice([0, 0, 0, 0.3, 1.5]) for key in KEYS}
        self.saved, self.sent, self.statuses = Counter(), Counter(), Counter()
        self.accepting, self.requests = [], defaultdict(list)

    async def keep_count(self, shard):
        await asyncio.sleep(self.load_s[shard.key])
        state = {"count": self.saved[shard.key]}
        yield state
        await asyncio.sleep(self.save_s[shard.key])
        self.saved[shard.key] = state["count"]

    async def start(self, name):
        app = FastAPI()

        @app.get("/k/{_key}")
        async def count(_key: str, request: Request):
            request.state.shard_state["count"] += 1

        options = self.workers.join_options(name) | {"timeout_s": 60}
        app.add_middleware(ShardMiddleware, key="/k/{key}", state=self.keep_count, **options)
        # By default, uvicorn can close an idle connection just as the client reuses it.
        await self.workers.serve(name, app, timeout_keep_alive=300)
        for other in self.accepting:
            router = self.workers[other].router
            await until(lambda router=router: executor_name(name) in router.executors())
        self.accepting.append(name)

    async def exit(self, name, lame_duck_s):
        await self.workers[name].stop()
        await asyncio.sleep(lame_duck_s)
        self.accepting.remove(name)
        await asyncio.gather(*self.requests[name])
        await self.workers.stop(name)

    async def request(self, key, via):
        self.sent[key] += 1
        self.statuses[(await self.workers.get(f"/k/{key}", via=via)).status] += 1

    async def send_requests(self, rng):
        while True:
            via = rng.choice(self.accepting)
            self.requests[via].append(asyncio.create_task(self.request(rng.choice(KEYS), via)))
            await asyncio.sleep(0.04)

    async def replace(self, old, new):
        """Exit and start in any order that leaves one worker active."""
        exits, active = [], len(old)
        while old or new:
            if old and active > 1 and (not new or self.rng.random() < 0.6):
                name = old.pop(self.rng.randrange(len(old)))
                exits.append(asyncio.create_task(self.exit(name, self.rng.uniform(0, 5))))
                active -= 1
            else:
                await self.start(new.pop())
                active += 1
            await asyncio.sleep(self.rng.choice([0, 0.5, 2.5]))
        await asyncio.gather(*exits)


@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 20))]
)
async def test_no_request_fails_in_a_deploy(workers: WebWorkers, seed):
    deploy = Deploy(workers, random.Random(seed))
    numbers = range(deploy.rng.randint(2, 3))
    old, new = ([f"{age}{number}" for number in numbers] for age in ("old", "new"))
    for name in old:
        await deploy.start(name)
    await asyncio.gather(*(deploy.request(key, old[0]) for key in KEYS[:9]))
    clients = asyncio.create_task(deploy.send_requests(random.Random(seed)))
    try:
        await deploy.replace(old, new)
    finally:
        clients.cancel()
    for requests in deploy.requests.values():
        await asyncio.gather(*requests)
    assert deploy.statuses == {200: deploy.sent.total()}
    deploy.load_s = deploy.save_s = Counter()
    await workers.stop_all()
    assert deploy.saved == deploy.sent


@pytest.mark.parametrize("name", ["new", "old"], ids=["another name", "the same name"])
async def test_a_worker_that_has_left_forwards_to_a_later_one(
    workers: WebWorkers, name, monkeypatch, tmp_path
):
    await workers.start("old", owning_key="x")
    old = workers["old"]
    await old.stop()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # as in another container
    await workers.start("new", name=name, owning_key="x")
    assert workers[name].name == executor_name(name)
    await until(lambda: not old.has_no_successor)
    assert await workers.who_serves("/k/x", via="old") == "new"


async def test_a_worker_that_has_left_still_notices_an_outage(workers: WebWorkers):
    await workers.start("other", owning_key="x")
    await workers.start("old", timeout_s=600)
    await workers["old"].stop()
    await workers.cluster.stop()
    assert (await workers.get("/k/unknown", via="old")).status == 503
    assert workers["old"].counts.errors == {"outage": 1}
    assert await workers.who_serves("/k/x", via="old") == "other"


async def test_the_name_of_a_departed_worker_gets_no_link_and_costs_few_lookups(
    workers: WebWorkers, monkeypatch
):
    monkeypatch.setattr(members, "_PAUSE_S", 600)
    await workers.start("old")
    await workers.stop("old")
    await workers.start("new")
    address = (await workers.operator.executor(NAMESPACE, executor_name("new"))).address
    router, lookups = workers["new"].router, []
    find = router._find_departed
    monkeypatch.setattr(router, "_find_departed", lambda *args: lookups.append(1) or find(*args))
    never_registered, refusals = PeerClient(Credentials()), []
    for _ in range(5):
        try:
            await never_registered.link(address, executor_name("old"))
        except Misdirected as error:
            refusals.append("not a registered worker" in str(error))
    await never_registered.close()
    assert refusals == [True] * 5
    assert len(lookups) == 1
