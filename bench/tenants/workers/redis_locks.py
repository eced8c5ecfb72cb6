"""A worker on locks in Redis.

Rendezvous hashing chooses each tenant's worker. A lock is valid while its owner has a lease, so one
renewal covers all of a worker's locks. It renews each second, and at once after a published change.
"""

import asyncio
import contextlib
import functools
import hashlib
import itertools
import time
import uuid
from typing import Any, Final

from redis import RedisError
from redis.asyncio import Redis

from bench.tenants.workers.app import LEASE_S, App
from bench.tenants.workers.tasks import TenantTasks

RENEW: Final = """
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
redis.call('ZREMRANGEBYSCORE', 'live', 0, now)
local is_new = redis.call('ZADD', 'live', now + ARGV[2], ARGV[1])
if is_new == 1 then redis.call('PUBLISH', 'fleet', '') end
return {is_new, redis.call('ZRANGE', 'live', 0, -1)}"""
TAKE: Final = """
local taken = {}
for i = 2, #ARGV do
  local owner = redis.call('HGET', 'owner', ARGV[i])
  if not owner or owner == ARGV[1] or not redis.call('ZSCORE', 'live', owner) then
    redis.call('HSET', 'owner', ARGV[i], ARGV[1])
    taken[#taken + 1] = ARGV[i]
  end
end
return taken"""
RELEASE: Final = """
for i = 2, #ARGV do
  if redis.call('HGET', 'owner', ARGV[i]) == ARGV[1] then redis.call('HDEL', 'owner', ARGV[i]) end
end
redis.call('PUBLISH', 'fleet', '')"""
TIMEOUT_S: Final = 2


@functools.lru_cache(1)
def tenants_of(worker: str, tenants: frozenset[int], workers: frozenset[str]) -> set[int]:
    def owner(key: int) -> str:
        return max(workers, key=lambda name: hashlib.blake2s(f"{name}/{key}".encode()).digest())

    return {key for key in tenants if owner(key) == worker}


class Worker:
    def __init__(self, app: App) -> None:
        self._app = app
        self._tasks = TenantTasks(app)
        self._id = f"{app.name} {uuid.uuid4()}"
        self._locked: set[int] = set()

    async def run(self) -> None:
        """Try the servers in turn. A replica refuses the renewal until it is promoted."""
        tasks, addresses = self._tasks, itertools.cycle(self._app.addresses.values())
        while not tasks.is_exiting:
            url = f"redis://{next(addresses)}"
            async with Redis.from_url(url, decode_responses=True, socket_timeout=TIMEOUT_S) as db:
                listener = asyncio.create_task(self._listen(db))
                try:
                    await self._run_session(db)
                except RedisError:
                    await tasks.wait_for_change()
                listener.cancel()
            if not tasks.may_act():
                await tasks.stop(tasks.running)

    async def _listen(self, db: Redis) -> None:
        with contextlib.suppress(RedisError):
            async with db.pubsub() as channel:
                await channel.subscribe("fleet")
                while True:
                    if await channel.get_message(timeout=60):
                        self._tasks.wakeup.set()

    async def _run_session(self, db: Any) -> None:
        tasks, running = self._tasks, self._tasks.running.keys()
        while not tasks.is_exiting:
            sent_at = time.monotonic()
            had_expired, members = await db.eval(RENEW, 0, self._id, LEASE_S)
            workers = frozenset(member.split()[0] for member in members)
            wanted = tenants_of(self._app.name, tasks.tenants(), workers)
            await tasks.stop(running if had_expired else running - wanted)
            tasks.renew(sent_at)
            if extra := self._locked - wanted:
                await db.eval(RELEASE, 0, self._id, *extra)
            self._locked = wanted
            if missing := wanted - running:
                tasks.start(map(int, await db.eval(TAKE, 0, self._id, *missing)))
            await tasks.wait_for_change()
        await tasks.stop(running)
        await db.pipeline().zrem("live", self._id).publish("fleet", "").execute()


async def main(app: App) -> None:
    await Worker(app).run()


if __name__ == "__main__":
    asyncio.run(main(App()))
