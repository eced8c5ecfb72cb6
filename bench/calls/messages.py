"""Measures a backlog of due messages, and the polls beside many waiting ones, on PostgreSQL.

The messages are copies of a row that `send` has written, so that all can be due at one moment.
"""

import asyncio
import contextlib
import statistics
import time
import timeit
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from bench.calls import message_ends as ends
from bench.calls.owners import HOST
from bench.samples import Samples
from bench.web.stores import RunningStore
from shard_coordinator import Operator, Router
from shard_coordinator.ownership.messages import CLAIMS_MAX
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.message_queries import MessageQueries
from shard_coordinator.stored.database.urls import find_database
from tests.ports import free_port
from tests.rig.cpu import tree_cpu_s
from tests.rig.results import Table
from tests.rig.web_servers import WAIT_S, Servers

MESSAGE_KINDS: Final = ("running", "new", "waiting")
_DUE_PER_KEY: Final = 100
_WAITING_PER_KEY: Final = 1000
_PROBES: Final = [f"probe-{number}" for number in range(4)]
_CLAIMERS: Final = 20
_POLLS: Final = 300
_DAY_S: Final = 86_400.0
_INSERT_S: Final = 100e-6  # for each message, which must be in the table before it is due
_LIMIT_S: Final = 1800.0
_COPY: Final = """
    INSERT INTO shard_message (id, state_table, namespace, state_key, shard, queue, method,
        from_table, from_namespace, from_key, name, status, is_ordered, due_ms, next_ms, claim_ms,
        attempts, body)
    SELECT md5(namespace || $3::bigint || '/' || n), state_table, namespace, key, key, queue,
        method, from_table, from_namespace, key, name, status, is_ordered, $3, $3, $3, 0, body
    FROM shard_message, generate_series(1, $2) n, LATERAL (SELECT (n % $4)::text AS key) k
    WHERE state_table = $1 AND namespace = $1 AND state_key = 'model'
"""


async def measure_messages(
    servers: Servers, database: RunningStore, kinds: Iterable[str], key_count: int
) -> Table:
    """There are `_DUE_PER_KEY` due messages, or `_WAITING_PER_KEY` waiting ones, for each key."""
    import asyncpg

    samples, due = Samples(), _DUE_PER_KEY * key_count
    async with asyncpg.create_pool(database.url, min_size=1, max_size=1) as sql:
        for kind in kinds:
            service = _Service(servers, database, sql, kind)
            if kind == "waiting":
                await service.measure_polls(samples, _WAITING_PER_KEY * key_count, due)
            else:
                await service.measure_backlog(samples, due, key_count if kind == "running" else 0)
            await sql.execute("TRUNCATE shard_message")
    return samples.to_table()


class _Service:
    """Two executors, whose namespace and table have the same name."""

    def __init__(self, servers: Servers, database: RunningStore, sql: Any, name: str) -> None:
        self._servers: Final = servers
        self._database: Final = database
        self._sql: Final = sql
        self._name: Final = name
        self._executors: Final = [f"{name}-{letter}" for letter in "ab"]

    @contextlib.asynccontextmanager
    async def _running(self) -> AsyncIterator[Router]:
        servers, name = self._servers, self._name
        async with Operator(servers.endpoints, timeout_s=WAIT_S) as operator:
            await operator.create_namespace(name, policy={"initial_hold_s": 0.0})
            variables = {"STORE_URL": self._database.url, "SHARDCTL_PEER_HOST": HOST}
            for one in self._executors:
                await servers.start(one, free_port(), ends.__name__, name, one, **variables)
            async with asyncio.timeout(WAIT_S):
                while len(await operator.executors(name)) < len(self._executors):  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
            async with Router(servers.endpoints, namespace=name) as router:
                await router.ask("model", ends.send_count, _DAY_S, timeout_s=WAIT_S)
                yield router
            for one in self._executors:
                await servers.processes.kill(one)
            await operator.delete_namespace(name, force=True)

    async def _insert(self, count: int, key_count: int, due_at: float) -> None:
        await self._sql.execute(_COPY, self._name, count, round(1000 * due_at), key_count)

    def _cpu_s(self) -> list[float]:
        running = self._servers.processes.running
        groups = ([running[one].pid for one in self._executors], [running["dev"].pid])
        return [*map(tree_cpu_s, (*groups, self._database.pids))]

    async def measure_backlog(self, samples: Samples, count: int, running_keys: int) -> None:
        """Without running keys, each message starts a key of its own."""
        async with self._running() as router:
            keys = dict.fromkeys(map(str, range(running_keys)))
            for error in (
                await router.ask_many(keys, ends.count, timeout_s=WAIT_S)
            ).errors.values():
                raise error
            due_at = time.time() + 2 + count * _INSERT_S
            await self._insert(count, running_keys or count, due_at)
            for key in _PROBES:
                await router.ask(key, ends.tick, 0.0)
            await asyncio.sleep(due_at - time.time())
            began_at, before_s = time.monotonic(), self._cpu_s()
            await self._wait_until_delivered(due_at, count + running_keys)
            elapsed_s, after_s = time.monotonic() - began_at, self._cpu_s()
            late_s = [await router.ask(key, ends.stop_ticks, None) for key in _PROBES]
        where = f"{running_keys:,} running keys" if running_keys else "as many keys that do not run"
        row = f"{count:,} are due, for {where}"
        samples.add(row, "Rate", count / elapsed_s, "/s")
        samples.add(row, "Another key's latest timer", max(late_s), "s")
        for part, before, after in zip(
            ("Executors'", "Node's", "Database's"), before_s, after_s, strict=True
        ):
            samples.add(row, f"{part} CPU", (after - before) / count * 1e6, "µs")

    async def _wait_until_delivered(self, due_at: float, expected: int) -> None:
        """Raise unless each message has had one effect."""
        sql, name = self._sql, self._name
        any_due = "SELECT 1 FROM shard_message WHERE due_ms = $1 ORDER BY id LIMIT 1"
        effects = f"SELECT SUM((value::json ->> 'count')::int) FROM {name}"  # noqa: S608
        async with asyncio.timeout(_LIMIT_S):
            while await sql.fetchval(any_due, round(1000 * due_at)):  # noqa: ASYNC110 - a poll
                await asyncio.sleep(0.1)
        if (found := await sql.fetchval(effects)) != expected:
            raise RuntimeError(f"{expected:,} messages and calls have had {found:,} effects")

    async def measure_polls(self, samples: Samples, waiting: int, due: int) -> None:
        """Send an executor's statements from this process, so that each can be timed."""
        async with self._running():
            pass
        await asyncio.to_thread(self._time_polls, samples, "One is waiting")
        await self._insert(waiting, waiting, time.time() + _DAY_S)
        await asyncio.to_thread(self._time_polls, samples, row := f"{waiting:,} are waiting")
        await self._insert(due, due, time.time())
        with ThreadPoolExecutor(_CLAIMERS) as threads:
            loop = asyncio.get_running_loop()
            work = (loop.run_in_executor(threads, self._claim_share, due) for _ in range(_CLAIMERS))
            claimed = [key for keys in await asyncio.gather(*work) for key in keys]
        column = f"Claims of each due key, by {_CLAIMERS} pollers"
        samples.add(row, column, len(claimed) / len(set(claimed)))

    @contextlib.contextmanager
    def _queries(self) -> Iterator[MessageQueries]:
        with contextlib.closing(connect(find_database(self._database.url), WAIT_S)) as connection:
            yield MessageQueries(connection, "postgresql", self._name)

    def _time_polls(self, samples: Samples, row: str) -> None:
        with self._queries() as queries:
            cursor = queries.scan(self._name, None).cursor
            samples.add(row, "A claim", _median_s(lambda: queries.claim(self._name)), "s")
            samples.add(row, "A scan", _median_s(lambda: queries.scan(self._name, cursor)), "s")

    def _claim_share(self, due: int) -> list[str]:
        """Claim one poller's share. Nobody takes the messages, so further claims would repeat."""
        with self._queries() as queries:
            claims = max(1, due // (_CLAIMERS * CLAIMS_MAX))
            return [key for _ in range(claims) for key in queries.claim(self._name)]


def _median_s(call: Callable[[], object]) -> float:
    return statistics.median(timeit.repeat(call, number=1, repeat=_POLLS))
