"""The tasks of docs/workers/frameworks.md lose no job, and none works on beside its next owner."""

import contextlib
import importlib.util
import itertools
import os
import signal
import sys
from unittest import mock

import psycopg
import pytest
import redis

from shard_coordinator import Operator
from tests.client.fencing import servers as databases
from tests.recipes import faults, shared_clients, task_worker
from tests.recipes.chat_server import ChatServer
from tests.recipes.task_worker import QUEUE_CONSUMER, TENANTS
from tests.waiting import until

LIBRARIES = ("aio_pika", "aiogram", "slack_bolt", "websockets")
MISSING = [name for name in LIBRARIES if importlib.util.find_spec(name) is None]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(bool(MISSING), reason=f"needs {MISSING}: run `make test-recipes`"),
]

JOBS = [(tenant, str(number)) for tenant in TENANTS for number in range(800)]


@contextlib.asynccontextmanager
async def jobs_in_postgresql():
    with databases.postgresql() as login:
        url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**login)
        with psycopg.connect(url) as connection:
            connection.execute("CREATE TABLE messages (tenant text, payload text, id serial)")
            connection.cursor().executemany("INSERT INTO messages VALUES (%s, %s)", JOBS)
            # Otherwise a frozen process keeps its job's row locked.
            connection.execute(
                "ALTER DATABASE fence SET idle_in_transaction_session_timeout = '10s'"
            )
        yield url


@contextlib.asynccontextmanager
async def jobs_in_redis():
    with databases.redis_server() as port:
        url = f"redis://127.0.0.1:{port}"
        with redis.Redis.from_url(url) as client, client.pipeline() as pipeline:
            for tenant, payload in JOBS:
                pipeline.xadd(tenant, {"payload": payload})
                pipeline.rpush(f"messages:{tenant}", payload)
            pipeline.execute()
        yield url


@contextlib.asynccontextmanager
async def jobs_in_rabbitmq():
    import aio_pika

    with shared_clients.rabbitmq_server() as url:
        async with await aio_pika.connect(url) as connection:
            channel = await connection.channel(publisher_confirms=False)
            for tenant in TENANTS:
                await channel.declare_queue(tenant, durable=True)
                for number in range(3200):  # it handles four at a time
                    await channel.default_exchange.publish(aio_pika.Message(b"%d" % number), tenant)
            await channel.close()
        yield url


@contextlib.asynccontextmanager
async def jobs_of_the_producer():
    with databases.redis_server() as port:
        url = f"redis://127.0.0.1:{port}"
        with mock.patch.dict(os.environ, REDIS_URL=url):
            for number in range(800):
                task_worker.run_program("producer.py", str(number), *TENANTS)["redis"].close()
        yield url


STOP_THEMSELVES = {"aio-pika": jobs_in_rabbitmq, "websockets": lambda: ChatServer().listening()}
SOURCES = STOP_THEMSELVES | {
    "psycopg": jobs_in_postgresql,
    "redis-py": jobs_in_redis,
    "Redis lists": jobs_in_redis,
    "aiogram": lambda: ChatServer().listening(),
    "Slack Bolt": lambda: ChatServer().listening(),
}


class Workers:
    """Processes that run one example, and write each step of a job to a journal."""

    def __init__(self, servers, title):
        self._servers, self._title = servers, title
        self._journal = servers.folder / "journal"
        self._journal.touch()

    async def start(self, name, url, inference="on"):
        arguments = [self._title, name, self._servers.endpoints, url, str(self._journal), inference]
        proxies = [variable for variable in os.environ if variable.lower().endswith("_proxy")]
        command = [sys.executable, task_worker.__file__, *arguments]
        await self._servers.processes.start(name, command, without=proxies)

    def jobs(self, step, tenant):
        """Return the executor and the number of each job that has reached this step."""
        lines = [line.split() for line in self._journal.read_text().splitlines()]
        return [(line[0], int(line[3])) for line in lines if line[1:3] == [step, tenant]]

    async def wait_for_work_on(self, name):
        def counts():
            return [[by for by, _ in self.jobs("done", tenant)].count(name) for tenant in TENANTS]

        enough = max(counts()) + 5
        await until(lambda: min(counts()) >= enough, within_s=120)

    async def begin_slow_job(self):
        slow = self._journal.with_name(f"slow-{TENANTS[0]}")
        slow.touch()
        await until(lambda: not slow.exists(), within_s=120)


@pytest.mark.parametrize(
    ("title", "inference"),
    [
        *((title, "on") for title in SOURCES),
        *((title, "off") for title in SOURCES if title not in STOP_THEMSELVES),
    ],
)
async def test_tenants_move_at_a_drain_a_freeze_and_an_exit(title, inference, servers):
    workers, processes = Workers(servers, title), servers.processes
    jobs, wait_for_work_on = workers.jobs, workers.wait_for_work_on

    async def have_both_joined():
        executors = await operator.executors("tenants")
        return [executor.status for executor in executors] == ["active", "active"]

    await servers.start_dev_node()
    async with SOURCES[title]() as url, Operator(servers.endpoints, timeout_s=60) as operator:
        await operator.create_namespace("tenants", policy={"balancer": {"mode": "off"}})
        await workers.start("a", url, inference)
        await wait_for_work_on("a")
        await workers.start("b", url, inference)
        await until(have_both_joined, within_s=120)

        await workers.begin_slow_job()
        await operator.drain_executor("tenants", "a", reason="test")
        await wait_for_work_on("b")
        done_by = [by for by, _ in jobs("done", TENANTS[0])]
        assert done_by.index("b") == [by for by, _ in jobs("began", TENANTS[0])].count("a")
        for tenant in TENANTS:  # no job was skipped
            numbers = {number for _, number in jobs("began", tenant)}
            assert numbers == set(range(len(numbers)))
            if title in STOP_THEMSELVES:  # and none was repeated
                done = [number for _, number in jobs("done", tenant)]
                assert len(done) == len(set(done))
        await operator.undrain_executor("tenants", "a")

        processes.send_signal("b", signal.SIGSTOP)
        await wait_for_work_on("a")  # so its shared pool has survived the drain
        processes.send_signal("b", signal.SIGCONT)
        await wait_for_work_on("a")
        await until(have_both_joined)

        await faults.leave(servers, "a")
        await wait_for_work_on("b")
        await faults.leave(servers, "b")

    for tenant in TENANTS:
        began = jobs("began", tenant)
        assert [name for name, _ in itertools.groupby(by for by, _ in began)] == list("abab")
        assert {job for job in began if job[0] == "a"} <= set(jobs("done", tenant))
    assert "Traceback" not in servers.read_log("a")
    assert "work_interrupted" not in servers.read_log("a")


@pytest.mark.parametrize("title", [*SOURCES, QUEUE_CONSUMER])
async def test_no_job_is_lost_in_a_drain_a_kill_and_an_outage(title, servers):
    def numbers(step, tenant):
        return {number for _, number in workers.jobs(step, tenant)}

    def missing():
        return {(one, number) for one in TENANTS for number in owed[one] - numbers("done", one)}

    workers, is_queue = Workers(servers, title), title == QUEUE_CONSUMER
    namespace = "orders" if is_queue else "tenants"
    await servers.start_dev_node()
    async with Operator(servers.endpoints, timeout_s=60) as operator:
        kind = {"kind": "fixed", "shard_count": 8} if is_queue else {}
        await operator.create_namespace(namespace, policy=faults.POLICY, **kind)
    source = jobs_of_the_producer if is_queue else SOURCES[title]
    async with source() as url, faults.Line(url) as line:
        await faults.live_through_faults(
            servers,
            namespace,
            line,
            lambda name: workers.start(name, line.url),
            workers.wait_for_work_on,
            begin_job=workers.begin_slow_job,
        )
        if title == "Redis lists":  # the page says that a crash loses what it has taken
            owed = {
                one: {n for by, n in workers.jobs("began", one) if by == "a"} for one in TENANTS
            }
        else:
            owed = {one: set(range(max(numbers("began", one)))) for one in TENANTS}
        with contextlib.suppress(TimeoutError):
            await until(lambda: not missing(), within_s=30)
        assert missing() == set()
        await faults.leave(servers, "a")

    for tenant in TENANTS:
        began = workers.jobs("began", tenant)
        assert [name for name, _ in itertools.groupby(by for by, _ in began)] == list("aba")
        if title in {"psycopg", "redis-py", QUEUE_CONSUMER}:  # these keep the order
            in_turn = [number for number, _ in itertools.groupby(number for _, number in began)]
            assert in_turn == list(range(len(in_turn)))
