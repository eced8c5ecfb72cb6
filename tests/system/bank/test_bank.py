"""The bank of `worker.py` goes through planned changes and faults, and `ledger.py` checks it.

It has three nodes with TLS and tokens, and PostgreSQL. All options are the defaults, except for the
short idle timeout.
"""

import asyncio
import contextlib
import itertools
import random
import signal
import sys
from collections import Counter
from datetime import datetime
from decimal import Decimal
from functools import partial
from zoneinfo import ZoneInfo

import psycopg
import pytest

from shard_coordinator import Operator, Router, Unavailable
from tests.client.fencing.servers import postgresql
from tests.ports import free_port
from tests.rig.deployed_nodes import DeployedNodes
from tests.rig.link import Link
from tests.seeds import SEED
from tests.system.bank import worker
from tests.system.bank.ledger import Ledger
from tests.system.bank.worker import NAMESPACE, OverdrawnError, Transfer
from tests.waiting import until

CUSTOMERS = [f"c{number}" for number in range(6)]
SAVERS = [f"s{number}" for number in range(12)]  # they only get messages, and are mostly idle
PATIENCE_S = 120.0
OUTAGE_S = 15.0  # longer than a lease, and than a store's timeout
wait_until = partial(until, within_s=PATIENCE_S)


@contextlib.contextmanager
def add_user(call):
    call.metadata["user"] = f"owner of {call.key}"
    yield


class Customers:
    """Each transfers money, reads its balance and follows its statement, all at the same time."""

    def __init__(self, router):
        self.router, self.ledger, self.rng = router, Ledger(), random.Random(SEED)
        self.answers = Counter()
        self.are_active = True
        self.has_faults = False

    async def ask(self, key, method, request, **options):
        return await self.router.ask(key, method, request, timeout_s=PATIENCE_S, **options)

    async def transfer(self, key, request):
        with contextlib.suppress(OverdrawnError):
            return await self.ask(key, worker.transfer, request, id=request.id)

    async def keep_transferring(self, key):
        await self.ask(key, worker.set_fees, request=True)
        for turn in itertools.takewhile(lambda _: self.are_active, itertools.count()):
            is_saving = self.rng.random() < 0.1
            is_large = not is_saving and self.rng.random() < 0.1
            request = Transfer(
                id=f"{key}.{turn}",
                to=self.rng.choice(SAVERS if is_saving else CUSTOMERS),
                amount=Decimal(self.rng.randint(1, 20_000 if is_large else 100)) / 100,
                at=datetime.now(ZoneInfo("Asia/Kolkata")),
            )
            self.ledger.transfers.append((key, request, await self.transfer(key, request)))
            self.answers[key] += 1
            await asyncio.sleep(0.2)
        await self.ask(key, worker.set_fees, request=False)

    async def keep_reading(self, key):
        """Only this call may fail in a fault, because it has no `once`."""
        while self.are_active:
            try:
                count, balance = await self.ask(key, worker.count_and_balance, None)
                self.ledger.reads.append((key, count, balance))
            except Unavailable:
                if not self.has_faults:
                    raise
            await asyncio.sleep(0.2)

    async def follow_statement(self, key):
        async for entry in self.router.stream(key, worker.statement, 0, timeout_s=PATIENCE_S):
            self.ledger.statements[key].append(entry)

    async def until_all_are_served(self):
        def counts():
            statements = self.ledger.statements
            return [n for key in CUSTOMERS for n in (self.answers[key], len(statements[key]))]

        before = counts()
        await wait_until(lambda: all(n > old + 10 for n, old in zip(counts(), before, strict=True)))


class Site:
    """The workers reach the database through `link`."""

    def __init__(self, processes, nodes, operator, router, database, link, url):  # noqa: PLR0917
        self.processes, self.nodes, self.operator, self.router = processes, nodes, operator, router
        self.database, self.link, self.url = database, link, url
        self.workers, self.numbers, self.version = [], itertools.count(), "1"
        self.customers = Customers(router)

    async def start_worker(self):
        name, nodes = f"w{next(self.numbers)}", self.nodes
        settings = {
            "ENDPOINTS": ",".join(nodes.urls),
            "CA_FILE": nodes.ca_file,
            "TOKEN_FILE": nodes.token_file("executor"),
            "PEER_HOST": "127.0.0.1",
        }
        command = ["/usr/bin/env", *(f"SHARDCTL_{key}={value}" for key, value in settings.items())]
        command += [sys.executable, "-m", worker.__name__]
        command += [name, self.version, self.url, nodes.token_file("router")]
        await self.processes.start(name, command)

        async def has_joined():
            await asyncio.sleep(0.2)
            return any(one.executor == name for one in await self.operator.executors(NAMESPACE))

        await wait_until(has_joined)
        self.workers.append(name)

    def customers_of(self, name):
        return [key for key in CUSTOMERS if (it := self.router.owner(key)) and it.executor == name]

    def busiest(self):
        name = max(self.workers, key=lambda name: len(self.customers_of(name)))
        assert self.customers_of(name)
        return name

    async def kill_busiest(self):
        self.workers.remove(name := self.busiest())
        await self.processes.kill(name)

    async def rows(self, query):
        return await (await self.database.execute(query)).fetchall()


@pytest.fixture
async def site(tmp_path, processes, monkeypatch):
    async with contextlib.AsyncExitStack() as stack:
        login = stack.enter_context(postgresql())
        monkeypatch.setenv("TMPDIR", str(tmp_path))  # for the workers' lock files
        database = await psycopg.AsyncConnection.connect(**login, autocommit=True)
        await stack.enter_async_context(database)
        link, port = Link(login["port"]), free_port()
        stack.callback((await asyncio.start_server(link.relay, "127.0.0.1", port)).close)
        stack.callback(link.refuse)
        url = "postgresql://{user}:{password}@{host}:{port}/fence".format_map(
            login | {"port": port}
        )
        nodes = DeployedNodes(tmp_path, processes)
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()

        def access(role):
            return {"tls": nodes.tls, "token_file": nodes.token_file(role)}

        operator = Operator(nodes.urls, timeout_s=60, **access("operator"))
        await stack.enter_async_context(operator)
        await operator.create_namespace(NAMESPACE, kind="open")
        router = Router(
            nodes.urls, namespace=NAMESPACE, interceptors=[add_user], **access("router")
        )
        await stack.enter_async_context(router)
        yield Site(processes, nodes, operator, router, database, link, url)


async def deploy(site):
    site.version = "2"
    for name in list(site.workers):
        await site.start_worker()
        site.workers.remove(name)
        site.processes.send_signal(name, signal.SIGTERM)
        assert await asyncio.wait_for(site.processes.running[name].wait(), PATIENCE_S) == 0


async def drain(site):
    name = site.busiest()
    await site.operator.drain_executor(NAMESPACE, name, reason="test")

    async def is_drained():
        await asyncio.sleep(0.2)
        return (await site.operator.executor(NAMESPACE, name)).status == "drained"

    await wait_until(is_drained)
    await site.operator.undrain_executor(NAMESPACE, name)


async def kill_a_worker_and_the_leader(site):
    leader = await site.nodes.wait_for_leader()
    await site.kill_busiest()
    await site.nodes.kill(leader)
    await asyncio.gather(site.start_worker(), site.nodes.start(leader))


async def freeze_a_worker(site):
    """It wakes up after others have changed its accounts."""
    site.processes.send_signal(name := site.busiest(), signal.SIGSTOP)
    await wait_until(lambda: not site.customers_of(name))
    await site.customers.until_all_are_served()
    site.processes.send_signal(name, signal.SIGCONT)


async def lose_the_database(site):
    """Writes first hang, and then fail. A worker dies with the changes that it could not save."""
    site.link.is_passing.clear()
    await asyncio.sleep(3)
    await site.kill_busiest()
    site.link.refuse()
    await asyncio.sleep(OUTAGE_S)
    site.link.repair()
    await site.start_worker()


PLANNED = (deploy, drain)
FAULTS = (kill_a_worker_and_the_leader, freeze_a_worker, lose_the_database)


async def until_all_has_arrived(site):
    """Wait until no message or timer is left, and the readers have all that is saved."""

    async def has_all_arrived():
        await asyncio.sleep(0.2)
        if await site.rows("SELECT 1 FROM shard_message"):
            return False
        counts = "SELECT state_key, json_array_length(value::json -> 'entries') FROM shard_state"
        saved, statements = dict(await site.rows(counts)), site.customers.ledger.statements
        return all(len(statements[key]) >= saved[key] for key in CUSTOMERS)

    await wait_until(has_all_arrived)


@pytest.mark.timeout(1200)
async def test_the_ledger_agrees_after_a_deploy_a_drain_and_faults(site, tmp_path):
    customers, ledger = site.customers, site.customers.ledger
    await asyncio.gather(site.start_worker(), site.start_worker())
    async with asyncio.TaskGroup() as tasks:
        readers = [tasks.create_task(customers.follow_statement(key)) for key in CUSTOMERS]
        callers = [
            tasks.create_task(keep_calling(key))
            for keep_calling in (customers.keep_transferring, customers.keep_reading)
            for key in CUSTOMERS
        ]
        await customers.until_all_are_served()
        for step in (*PLANNED, *FAULTS):
            customers.has_faults = step in FAULTS
            await step(site)
            await customers.until_all_are_served()
        customers.are_active = False
        await wait_until(lambda: all(caller.done() for caller in callers))
        for key, request, receipt in ledger.transfers[::10]:  # a repeat gets its first answer
            assert await customers.transfer(key, request) == receipt
        await until_all_has_arrived(site)
        for reader in readers:
            reader.cancel()
    await site.processes.kill_all()  # so an answered change is in the database already, or lost

    ledger.check(await site.rows("SELECT state_key, value FROM shard_state"))
    assert {receipt is None for *_, receipt in ledger.transfers} == {True, False}
    for log in tmp_path.glob("w*.log"):
        assert "never retrieved" not in log.read_text()
