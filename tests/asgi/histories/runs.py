"""Sends random requests to real web workers, while faults happen in a random order.

HISTORY_SEED chooses the requests and the faults, but not their timing. HISTORY_ROUNDS repeats the
faults.
"""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import time
from collections import Counter

import aiohttp

from shard_coordinator import shard_for
from tests.asgi.histories import app
from tests.asgi.histories.check import Call, Outcome
from tests.asgi.histories.cuts import CuttingProxy
from tests.ports import free_port
from tests.rig.releases import ROOT
from tests.waiting import until

SEED = os.environ.get("HISTORY_SEED", "0")
ROUNDS = int(os.environ.get("HISTORY_ROUNDS", "1"))

_TIMEOUT_S = 3  # the store's and the lease's; short, so that short faults outlast them
_LONG_FAULT_S = 2 * _TIMEOUT_S
_REQUESTS_PER_S = 60
_OPEN_REQUESTS_MAX = 300
_PATIENCE_S = 20
_ERASED_KEY_S = 5  # a deletion without an answer excuses any later loss, so its key is replaced
_USERS = [f"user{number}" for number in range(8)]
_OWN_KINDS = {
    "read": 5,
    "read_in_thread": 1,
    "refuse": 1,
    "append": 4,
    "append_and_refuse": 2,
    "append_in_stream": 1,
}
_OTHER_KINDS = {
    "read_other": 3,
    "append_other": 2,
    "append_other_until_saved": 1,
    "append_twice": 2,
}


class Run:
    def __init__(self, servers, operator, http, database, *, shard_count):
        self.servers, self.operator, self.http, self.database = servers, operator, http, database
        self.calls, self.workers = [], []
        self.proxy = CuttingProxy(database.login) if database.kind == "postgresql" else None
        self._shard_count, self._rng = shard_count, random.Random(f"{SEED} faults")
        self._numbers = itertools.count()

    @contextlib.asynccontextmanager
    async def under_load(self, tree=ROOT):
        """Start three workers with the kit of that source tree. At the end, all workers leave."""
        async with contextlib.AsyncExitStack() as stack:
            await self._prepare(stack)
            await asyncio.gather(*(self.start_worker(tree) for _ in range(3)))
            async with asyncio.TaskGroup() as requests:
                load = requests.create_task(self._load(requests))
                await self.wait_for_answers()
                yield
                load.cancel()
            await asyncio.gather(*map(self.servers.stop, self.workers))

    async def _prepare(self, stack):
        login = self.database.login
        if self.proxy is None:
            self._url = f"sqlite:///{login['database']}"
        else:
            login = login | {"port": await stack.enter_async_context(self.proxy.serving())}
            self._url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**login)
            self._url += "?sslmode=disable"
        count = self._shard_count
        policy = {"lease_ttl_s": _TIMEOUT_S, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
        kind = {"kind": "fixed", "shard_count": count} if count else {"kind": "open"}
        await self.operator.create_namespace(app.NAMESPACE, **kind, policy=policy)

    async def start_worker(self, tree=ROOT):
        name = f"w{next(self._numbers)}"
        await self.servers.start_uvicorn(
            name,
            free_port(),
            f"{app.__name__}:create_app",
            "--factory",
            f"--app-dir={tree / 'client'}",  # the installed kit would lack a planted bug
            WORKER=name,
            STORE_URL=self._url,
            STORE_OPTIONS=json.dumps({"timeout_s": _TIMEOUT_S, "max_keys": 12}),
            STORE_SHARDS=str(self._shard_count),
        )
        self.workers.append(name)

    def rows(self):
        rows = self.database.execute("SELECT state_key, value FROM shard_state")
        return {key: json.loads(value) for key, value in rows}

    def summary(self):
        outcomes = Counter(call.outcome.name.lower() for call in self.calls)
        return f"seed {SEED}: {dict(outcomes)}, {self.proxy.count if self.proxy else 0} cuts"

    # Requests

    async def _load(self, requests):
        rng, slots = random.Random(f"{SEED} requests"), asyncio.Semaphore(_OPEN_REQUESTS_MAX)
        while await slots.acquire():
            await asyncio.sleep(rng.expovariate(_REQUESTS_PER_S))
            task = requests.create_task(self._call(rng.choice(self.workers), *self._choose(rng)))
            task.add_done_callback(lambda _: slots.release())

    def _choose(self, rng):
        """Return the request's key, its kind, and its query."""
        key, query = rng.choice(_USERS), {}
        is_erased = rng.random() < 0.25
        suffix = f"erased{time.monotonic() // _ERASED_KEY_S:.0f}" if is_erased else rng.randrange(2)
        if rng.random() < 0.55:
            key = f"user-{suffix}" if is_erased else key
            kinds = _OWN_KINDS | {"delete": 2 * is_erased}
        else:
            is_child = not is_erased and rng.random() < 0.2
            query["other"] = f"{key}/child" if is_child else f"team-{suffix}"
            query["delay_s"] = rng.choice([0, 0, 0.2])
            kinds = _OTHER_KINDS | {"delete_other": 2 * is_erased}
        (kind,) = rng.choices(list(kinds), kinds.values())
        if kind.startswith("append"):
            query["element"] = str(next(self._numbers))
        return key, kind, query

    async def _call(self, worker, key, kind, query):
        call = Call(query.get("other", key), kind, time.monotonic(), 0, Outcome.UNKNOWN)
        call.element, method = query.get("element"), "GET" if kind.startswith("read") else "POST"
        url = f"{self.servers.urls[worker]}/k/{key}/{kind}"
        try:
            async with (
                asyncio.timeout(_PATIENCE_S),
                self.http.request(method, url, params=query) as response,
            ):
                if response.status in {200, 409}:
                    call.shown, call.outcome = json.loads(await response.read()), Outcome.ANSWERED
                elif "retry-after" in response.headers:
                    call.outcome = Outcome.REFUSED
        except aiohttp.ClientConnectorError:
            call.outcome = Outcome.REFUSED
        except aiohttp.ClientError, TimeoutError:
            pass
        call.ended_at = time.monotonic()
        self.calls.append(call)

    async def wait_for_answers(self):
        """Wait until each user's key has confirmed a new change."""

        def have_answered():
            calls = (one for one in self.calls[first:] if one.outcome is Outcome.ANSWERED)
            return set(_USERS) <= {one.key for one in calls if one.element and one.began_at > since}

        first, since = len(self.calls), time.monotonic()
        await until(have_answered, within_s=120)

    # Faults

    async def cause_faults(self):
        faults = [self.kill, self.freeze, self.move, self.lock, self.kill_during_lock]
        faults += [] if self.proxy is None else [self.cut, self.cut]
        for _ in range(ROUNDS):
            for fault in self._rng.sample(faults, len(faults)):
                await fault()
                await self.wait_for_answers()

    async def _busiest(self):
        """Return the worker that owns most of the users' keys."""
        names = [shard_for(key, self._shard_count) if self._shard_count else key for key in _USERS]
        shards = [await self.operator.shard(app.NAMESPACE, name) for name in names]
        owners = Counter(shard.host for shard in shards)
        return max(self.workers, key=owners.__getitem__)

    async def kill(self):
        self.workers.remove(name := await self._busiest())
        await self.servers.processes.kill(name)
        await self.start_worker()

    async def freeze(self):
        self.servers.processes.send_signal(name := await self._busiest(), signal.SIGSTOP)
        await asyncio.sleep(_LONG_FAULT_S)
        self.servers.processes.send_signal(name, signal.SIGCONT)

    async def move(self, name=None):
        """Replace a worker, as a deploy does."""
        name = name or await self._busiest()
        await self.start_worker()
        self.workers.remove(name)
        await self.servers.stop(name)

    @contextlib.asynccontextmanager
    async def _locked(self):
        is_file = self.proxy is None
        options = {"timeout": 60} if is_file else {}
        statement = "BEGIN IMMEDIATE" if is_file else "LOCK TABLE shard_state IN EXCLUSIVE MODE"
        with contextlib.closing(self.database.connect(**options)) as connection:
            await asyncio.to_thread(connection.execute, statement)
            yield

    async def lock(self):
        async with self._locked():
            await asyncio.sleep(_LONG_FAULT_S)

    async def kill_during_lock(self):
        """The worker has changes that it could not save."""
        async with self._locked():
            await asyncio.sleep(_TIMEOUT_S - 1)
            await self.kill()

    async def cut(self):
        self.proxy.choose = lambda: self._rng.choice(["before", "late", "after", *[None] * 5])
        await asyncio.sleep(_TIMEOUT_S)
        self.proxy.choose = lambda: None
