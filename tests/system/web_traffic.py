"""Light, steady traffic for a `Site`, and the check that no acknowledged write is lost."""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import math
import random
import secrets
import time

import aiohttp

from shard_coordinator import errors, shard_for
from tests.system.web_site import NAMESPACE, WAIT_S, Site, eventually
from tests.waiting import until

SHARD_COUNT = 256
QUIET_S = 3.0
"""Traffic has recovered when the requests of so many seconds have all succeeded."""


@dataclasses.dataclass
class Request:
    key: str | None  # None for /login
    sent_at: float
    ended_at: float = math.inf
    outcome: int | str = "unanswered"  # the status, or the client's error
    count: int = 0


class Traffic:
    """Increments counters and requests /login. A slow response does not delay the next request."""

    def __init__(self, site: Site, owners, *, via, per_s, has_new_keys):
        self.owners = owners
        """The worker that owned each key at the start."""
        self.requests: list[Request] = []
        self._site, self._via, self._per_s = site, via, per_s
        self._has_new_keys = has_new_keys
        self._is_stopped = False

    async def run(self):
        keys = itertools.cycle([*self.owners, None])
        async with asyncio.TaskGroup() as tasks:
            while not self._is_stopped:
                key = next(keys)
                if key and self._has_new_keys and random.random() < 0.5:
                    key = secrets.token_hex(6)
                tasks.create_task(self._send(key))
                await asyncio.sleep(1 / self._per_s)

    def stop(self):
        self._is_stopped = True

    async def _send(self, key):
        request = Request(key, time.monotonic())
        self.requests.append(request)
        method, path = ("POST", f"/count/{key}") if key else ("GET", "/login")
        if self._via:  # on a new connection, so that every worker gets some
            url = f"http://{random.choice(self._via)}.example:8000{path}"
            options = {"headers": {"Connection": "close"}}
        else:
            url, options = f"https://lb.example{path}", {"ssl": self._site.tls}
        try:
            async with self._site.http.request(method, url, **options) as response:
                if response.status == 200:
                    request.count = (await response.json()).get("count", 0)
                request.outcome = response.status
        except aiohttp.ClientError as error:
            request.outcome = repr(error)
        request.ended_at = time.monotonic()

    def failures(self):
        return [one for one in self.requests if one.outcome != 200 and one.ended_at < math.inf]

    async def recovery(self, since):
        """Wait for a quiet period after `since`. Return how long after it requests last failed."""

        def last_failure_at():
            return max([since, *(one.sent_at for one in self.failures())])

        async def is_quiet():
            now, sent = time.monotonic(), list(self.requests)
            await until(lambda: all(one.ended_at < math.inf for one in sent), WAIT_S)
            return now - last_failure_at() >= QUIET_S

        await eventually(is_quiet)
        return last_failure_at() - since

    async def check_writes(self):
        """No count was acknowledged twice, and the database has the last, and nothing invented."""
        saved = await self._site.saved_counts()
        for key in {request.key for request in self.requests} - {None}:
            sent = [request for request in self.requests if request.key == key]
            counts = [request.count for request in sent if request.outcome == 200]
            assert len(set(counts)) == len(counts), f"{key} lost a write: {counts}"
            assert max(counts, default=0) <= saved.get(key, 0) <= len(sent), key
        assert any(request.count for request in self.requests)


async def place_keys(site: Site):
    """Return a new key for each worker, which is moved there.

    Only a manual move starts the cooldown that keeps the balancer away from a shard. A key that is
    already on its worker is therefore not used.
    """
    workers = [one.executor for one in await site.operator.executors(NAMESPACE)]
    keys = {}  # by shard
    while len(keys) < len(workers):
        key = secrets.token_hex(6)
        view = await site.operator.shard(NAMESPACE, shard_for(key, SHARD_COUNT))
        if view.executor != workers[len(keys)] and view.next is None:
            keys[view.key] = key

    async def is_placed(shard, worker):
        view = await site.operator.shard(NAMESPACE, shard)
        if view.executor != worker and view.next is None:
            with contextlib.suppress(errors.Refused, errors.Unavailable):  # not yet
                await site.operator.move_shard(NAMESPACE, shard, worker, reason="test")
        return view.executor == worker and view.next is None

    pairs = zip(keys, workers, strict=True)
    await asyncio.gather(*(eventually(functools.partial(is_placed, *pair)) for pair in pairs))
    return dict(zip(keys.values(), workers, strict=True))


@contextlib.asynccontextmanager
async def running_traffic(site: Site, *, via=(), per_s=12, has_new_keys=False):
    """Send requests through HAProxy, or to the hosts in `via`. On exit, check the writes."""
    traffic = Traffic(site, await place_keys(site), via=via, per_s=per_s, has_new_keys=has_new_keys)
    task = asyncio.create_task(traffic.run())
    try:
        await traffic.recovery(time.monotonic())
        assert not traffic.failures(), traffic.failures()
        yield traffic
        traffic.stop()
        await asyncio.wait_for(task, WAIT_S)
    finally:
        task.cancel()
        await asyncio.wait({task})
    await traffic.check_writes()
