"""Executors whose one handler does what its request says, as a call or as a message."""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field

from shard_coordinator import Method, SqlStore
from tests.client.fencing.databases import run_on_databases

on_all_databases = run_on_databases("sqlite", "postgresql", "mariadb")
DAY_S = 86_400


@dataclass
class Account:
    log: list[str] = field(default_factory=list)


@dataclass
class Send:
    key: str
    work: Work
    after: float = 0.0
    name: str | None = None
    namespace: str | None = None


@dataclass
class Work:
    """The handler takes these steps in this order."""

    text: str = ""  # for the account's log
    sleep_s: float = 0.0
    sends: list[Send] = field(default_factory=list)
    cancel: str = ""
    delete: bool = False
    trace: str = field(default="", compare=False)


class RejectedError(Exception):
    pass


work = Method[Work, list[str]]("work", raises=(RejectedError,), once=True)
plain = Method[Work, list[str]]("plain")
read = Method[None, list[str]]("read", read_only=True)


def send(key, text, **options):
    return Send(key, Work(text), **options)


class Bank:
    """`runs` counts the handler's runs by their text, and `errors` has what it raises for one."""

    def __init__(self, cluster, router, stack, db, url):
        self.cluster, self.router, self.stack, self.db, self.url = cluster, router, stack, db, url
        self.runs, self.errors = Counter(), {}

    def store(self, url=None, **options):
        return SqlStore(url or self.url, **{"type": Account, **options})

    def executor(self, name="a", *, limits=None, **options):
        executor = self.cluster.executor(name, **{"state": self.store(), **options})
        executor.serve(work, **limits or {})(self.handle)
        executor.serve(plain)(self.handle)
        executor.serve(read)(self.read)
        return executor

    async def enter(self, executor):
        return await self.stack.enter_async_context(executor)

    async def add(self, name="a", **options):
        return await self.enter(self.executor(name, **options))

    async def handle(self, _shard, request, state, stored):
        self.runs[request.text] += 1
        if request.text:
            state.log.append(request.text)
        if request.sleep_s:
            await asyncio.sleep(request.sleep_s)
        for one in request.sends:
            options = {"after": one.after, "name": one.name, "namespace": one.namespace}
            stored.send(one.key, work, one.work, **options)
        if request.cancel:
            stored.cancel(request.cancel)
        if request.delete:
            await stored.delete()
        if request.text in self.errors:
            raise self.errors[request.text](request.text)
        return state.log

    async def read(self, _shard, _request, state):
        return state.log

    def ask(self, key, text="", *sends, method=work, id=None, timeout_s=30, **options):  # noqa: A002
        """Return a task that makes the call."""
        request = Work(text, sends=list(sends), **options)
        return asyncio.create_task(
            self.router.ask(key, method, request, id=id, timeout_s=timeout_s)
        )

    def saved(self, key, namespace="test", table="shard_state"):
        """Return the key's log in the database, or None if it has no row."""
        where = f"namespace = '{namespace}' AND state_key = '{key}'"
        rows = self.db.execute(f"SELECT value FROM {table} WHERE {where}")  # noqa: S608
        return json.loads(rows[0][0])["log"] if rows else None

    def column(self, name, table="shard_message"):
        return [one for (one,) in self.db.execute(f"SELECT {name} FROM {table}")]  # noqa: S608

    async def delivered(self, within_s=60):
        await self.cluster.until(lambda: not self.column("id"), within_s=within_s)

    async def problem(self, namespace="test"):
        """Return what operators are told of the namespace's messages."""
        holds = (await self.cluster.operator().balance(namespace)).holds
        return " ".join(hold.message for hold in holds if hold.kind.startswith("messages_"))
