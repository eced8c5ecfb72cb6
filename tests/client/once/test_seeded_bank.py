"""Clients transfer money while workers die inside saves, answers are lost, and the store is down.

The total must be conserved. Each transfer must have one debit and one credit, or neither if it was
refused. All copies of a call must get one answer, and credits without a delay their order.
"""

import asyncio
import contextlib
import contextvars
import json
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from shard_coordinator import Method, errors
from shard_coordinator.executor.calls.owner_link import OwnerLink
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.stored.database.pool import Pool
from shard_coordinator.stored.database.sql import SqlBackend
from tests.client.once.bank import on_all_databases
from tests.seeds import SEED

KEYS, START = [f"k{n}" for n in range(4)], 200
STAGES = ["before", "in flight", "committed", "confirmed"]
SEND, RUN, ANSWER = SqlBackend._send, Pool.run, OwnerLink.answer
# Short leases let a brief run have several failovers.
POLICY = {"lease_ttl_s": 3, "heartbeat_interval_s": 1}


@dataclass
class Account:
    cents: int = START
    sent: int = 0
    effects: list[str] = field(default_factory=list)
    last_from: dict[str, int] = field(default_factory=dict)
    out_of_order: int = 0


@dataclass
class Transfer:
    id: str
    key: str  # the other account
    cents: int
    after: float
    number: int = 0  # among its sender's transfers


class OverdrawnError(Exception):
    pass


transfer = Method[Transfer, int]("transfer", raises=(OverdrawnError,), once=True)
credit = Method[Transfer, None]("credit", once=True)
save = Method[None, None]("save", read_only=True)


class Run:
    """`seen` counts the faults that have happened."""

    def __init__(self, bank, seed):
        self.bank, self.cluster, self.rng = bank, bank.cluster, random.Random(seed)
        self.live, self.tasks, self.answers, self.seen = {}, [], {}, Counter()
        self.has_faults, self.kill_at, self.down_until = True, None, 0.0

    def spawn(self, work):
        self.tasks.append(asyncio.create_task(work, context=contextvars.Context()))
        return self.tasks[-1]

    # Workers

    async def start(self):
        self.seen["start"] += 1
        name, store = f"w{self.seen['start']}", self.bank.store(type=Account, save_within_s=0.3)
        executor = self.cluster.executor(name, state=store, idle_timeout_s=2)
        executor.serve(transfer)(self.on_transfer)
        executor.serve(credit)(self.on_credit)
        executor.serve(save)(self.on_save)
        self.live[name] = await self.bank.enter(executor), store

    async def on_transfer(self, shard, request, state, stored):
        state.cents -= request.cents
        await asyncio.sleep(self.rng.choice([0, 0, 0.01, 0.2]))  # with half of its change made
        if state.cents < 0:
            raise OverdrawnError
        state.sent += 1
        state.effects.append(f"-{request.id}")
        message = Transfer(request.id, shard.key, request.cents, request.after, state.sent)
        stored.send(request.key, credit, message, after=request.after)
        return state.sent

    async def on_credit(self, _shard, request, state):
        state.cents += request.cents
        await asyncio.sleep(self.rng.choice([0, 0, 0.01]))
        if self.has_faults and self.rng.random() < 0.1:
            raise ConnectionError("a passing error")
        state.effects.append(f"+{request.id}")
        if not request.after:
            state.out_of_order += request.number < state.last_from.get(request.key, 0)
            state.last_from[request.key] = request.number

    async def on_save(self, _shard, _request, stored):
        await stored.save()  # in the middle of other handlers

    # Faults

    async def cause_faults(self):
        while True:
            for fault in self.rng.sample([*STAGES, "drain", "cut", "outage"], 7):
                await asyncio.sleep(self.rng.uniform(2, 4))
                name, self.seen[fault] = self.rng.choice(sorted(self.live)), self.seen[fault] + 1
                if fault == "drain":
                    self.spawn(self.replace(self.live.pop(name)[0].leave))
                elif fault == "cut":
                    self.cluster.cut(name)
                    asyncio.get_running_loop().call_later(5, self.cluster.heal, name)
                elif fault == "outage":
                    self.down_until = self.cluster.now() + self.rng.choice([1, 3])
                else:
                    self.kill_at = fault

    async def replace(self, end):
        await asyncio.gather(end(), self.start())

    async def send(self, backend, writes):
        if not self.has_faults:
            return await SEND(backend, writes)
        for name, (_, store) in list(self.live.items()) if self.kill_at else ():
            if any(cache.backend is backend for cache in store._caches.values()):
                return await self.kill_inside(name, backend, writes)
        if self.rng.random() > 0.15:
            return await SEND(backend, writes)
        self.seen[fault := self.rng.choice(["lost write", "late write", "lost commit"])] += 1
        if fault == "lost commit":
            await SEND(backend, writes)
        elif fault == "late write":
            self.spawn(self.arrive_late(list(writes.values())))
        backend._doubt(writes, self.cluster.now(), until=self.cluster.now() + 2)
        await asyncio.sleep(self.rng.choice([0, 0.05, 0.5]))
        raise TimeoutError("the database did not respond")

    async def kill_inside(self, name, backend, writes):
        stage, self.kill_at = self.kill_at, None
        del self.live[name]
        if stage == "in flight":
            self.spawn(self.arrive_late(list(writes.values())))
        result = await SEND(backend, writes) if stage in {"committed", "confirmed"} else None
        self.seen["kill"] += 1
        self.spawn(self.replace(lambda: self.cluster.kill(name)))
        return result if stage == "confirmed" else await asyncio.Future()

    async def arrive_late(self, writes):
        await asyncio.sleep(self.rng.choice([0, 0.05, 0.5, 1.5]))
        with contextlib.closing(self.bank.store()._create_backend()) as other:
            await RUN(other._pool, lambda table, until: table.write(writes, until), 5)

    async def run_statement(self, pool, call, timeout_s):
        if self.cluster.now() < self.down_until:
            raise ConnectionError("the database is down")
        return await RUN(pool, call, timeout_s)

    def answer(self, link, number, outcome, value):
        is_lost = self.has_faults and outcome <= Outcome.RAISED and self.rng.random() < 0.05
        if is_lost:
            self.seen["lost answer"] += 1
            link._wire.transport.abort()
        else:
            ANSWER(link, number, outcome, value)

    async def unpark(self):
        """So many crashes make the leader suspect the keys."""
        while True:
            await asyncio.sleep(1)
            for key in filter(self.bank.router.is_parked, KEYS):
                with contextlib.suppress(errors.ShardCoordinatorError):
                    await self.cluster.operator().undrain_shard("test", key)

    # Clients

    async def ask(self, key, request):
        while True:
            try:
                return await self.bank.router.ask(key, transfer, request, id=request.id)
            except OverdrawnError:
                return None
            except errors.Unavailable, errors.ShardParked:
                await asyncio.sleep(0.5)

    async def client(self, name):
        rng, turn = self.rng, 0
        while self.has_faults:
            key, after, turn = rng.choice(KEYS), rng.choice([0, 0, 0, 2]), turn + 1
            request = Transfer(f"{name}.{turn}", rng.choice(KEYS), rng.randint(1, 120), after)
            copies = [self.ask(key, request) for _ in range(rng.choice([1, 1, 2]))]
            self.answers[request.id] = set(await asyncio.gather(*copies))
            if rng.random() < 0.2:
                with contextlib.suppress(errors.ShardCoordinatorError):
                    await self.bank.router.ask(rng.choice(KEYS), save, None, timeout_s=1)
            await asyncio.sleep(rng.uniform(0, 0.3))

    async def run(self, seconds):
        for _ in range(2):
            await self.start()
        clients = [self.spawn(self.client(name)) for name in "abcdef"]
        faults, operator = self.spawn(self.cause_faults()), self.spawn(self.unpark())
        try:
            for _ in range(seconds):  # a message that repeats for ever would make the run slow
                await asyncio.sleep(1)
                assert [one for one, count in self.effects().items() if count > 1] == []
                assert not any(account["out_of_order"] for account in self.accounts())
        finally:
            faults.cancel()
            self.has_faults = False
        await asyncio.wait(clients, timeout=100)
        assert all(client.done() for client in clients), "a call has not got its answer"
        with contextlib.suppress(AssertionError):  # `judge` says what is wrong
            await self.bank.delivered(within_s=40)
        operator.cancel()
        for result in await asyncio.gather(*self.tasks, return_exceptions=True):
            assert not isinstance(result, Exception), repr(result)

    def accounts(self):
        return [json.loads(text) for text in self.bank.column("value", "shard_state")]

    def effects(self):
        return Counter(one for account in self.accounts() for one in account["effects"])

    def judge(self):
        accounts, effects = self.accounts(), self.effects()
        wrong = [
            one
            for one, answers in self.answers.items()
            if len(answers) > 1
            or (effects[f"-{one}"], effects[f"+{one}"]) != (None not in answers,) * 2
        ]
        assert wrong == []
        assert sum(account["cents"] - START for account in accounts) == 0
        assert sum(account["out_of_order"] for account in accounts) == 0


async def check(bank, monkeypatch, seed, seconds):
    run = Run(bank, seed)
    monkeypatch.setattr(SqlBackend, "_send", lambda *arguments: run.send(*arguments))  # noqa: PLW0108
    monkeypatch.setattr(Pool, "run", lambda *arguments: run.run_statement(*arguments))  # noqa: PLW0108
    monkeypatch.setattr(OwnerLink, "answer", lambda *arguments: run.answer(*arguments))  # noqa: PLW0108
    try:
        await run.run(seconds)
    finally:
        for task in run.tasks:
            task.cancel()
    run.judge()
    assert len(run.answers) > seconds
    assert all(run.seen[one] for one in ("kill", "lost answer", "lost commit", "outage")), run.seen


@pytest.fixture
def cluster_options():
    return {"policy": POLICY, "seed": int(SEED)}


async def test_each_transfer_takes_effect_once(bank, monkeypatch):
    await check(bank, monkeypatch, SEED, seconds=30)


@pytest.mark.slow
@on_all_databases
@pytest.mark.parametrize("number", [1, 2, 3])
async def test_each_transfer_takes_effect_once_in_longer_runs(bank, monkeypatch, number):
    await check(bank, monkeypatch, f"{SEED}.{number}", seconds=100)
