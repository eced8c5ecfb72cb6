"""The ticket shop sells each seat once, and keeps no money without one, whatever fails.

The recipe runs in three uvicorn workers. Its `payments` module keeps the charges in a SQLite file.
"""

import asyncio
import contextlib
import json
import random
import sqlite3
from collections import Counter

import aiohttp
import pytest

from tests.ports import free_port
from tests.recipes.conftest import read_recipe
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SEAT_COUNT, BUYER_COUNT, WAVE_COUNT, BUYERS_AT_ONCE = 500, 2000, 4, 60
HOLD_S = 5  # in place of the recipe's minutes, so that some buyers are too late
OUTAGE_S = 12  # above the store's `timeout_s`
PAYMENTS = '''
import asyncio, contextlib, sqlite3

def execute(statement, *arguments):
    with contextlib.closing(sqlite3.connect("payments.db", timeout=60)) as database, database:
        database.execute("PRAGMA synchronous = OFF")
        return database.execute(statement, arguments).fetchall()

async def charge(order):
    state = "declined" if order.endswith("08") else "charged"
    insert = "INSERT INTO charges VALUES (?, ?) ON CONFLICT DO UPDATE SET id = id RETURNING state"
    rows = await asyncio.to_thread(execute, insert, order, state)
    await asyncio.sleep(0.2)
    select = "SELECT 1 FROM charges WHERE id = ? AND state = 'charged'"
    while int(order[1:]) < 4 and execute(select, order):
        await asyncio.sleep(0.2)  # the first seat's payment is confirmed only after its refund
    return rows == [("charged",)]

async def cancel(order):
    insert = """INSERT INTO charges VALUES (?, 'closed')
        ON CONFLICT DO UPDATE SET state = 'refunded' WHERE state = 'charged'"""
    await asyncio.to_thread(execute, insert, order)
'''


class Shop:
    def __init__(self, service, http):
        self.service, self.http = service, http
        self.admitted = 0
        self.statuses = {}
        """The last status of each buyer who is done. It is None after a broken connection."""

    async def start_worker(self, name):
        servers, port = self.service.servers, free_port()
        await servers.start_uvicorn(name, port, "service:app", SHARDCTL_WORKER_NAME=name)
        self.service.ports[name] = port

    def connect(self, file):
        return contextlib.closing(sqlite3.connect(self.service.servers.folder / file, timeout=60))

    def query(self, file, statement):
        with self.connect(file) as database:
            return database.execute(statement).fetchall()

    def event(self):
        [(value,)] = self.query("shop.db", "SELECT value FROM shard_state")
        return json.loads(value)

    async def order(self, order, seat):
        url = f"{self.service.url}/events/gala/orders/{order}?seat={seat}"
        with contextlib.suppress(aiohttp.ClientError):
            async with self.http.put(url) as response:
                return response.status

    async def buy(self, order, seat, *, is_patient=True):
        while (status := await self.order(order, seat)) in (None, 502, 503) and is_patient:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        self.statuses[order] = status

    async def sell(self):
        """Four buyers want each seat, at about the same time. Every other one gives up easily."""

        async def take_buyers():
            for number in numbers:
                await until(lambda number=number: number < self.admitted, within_s=600)
                seat = number * SEAT_COUNT // BUYER_COUNT
                await self.buy(f"o{number}", seat, is_patient=draws.random() < 0.5)

        numbers, draws = iter(range(BUYER_COUNT)), random.Random(0)
        await asyncio.gather(*(take_buyers() for _ in range(BUYERS_AT_ONCE)))

    async def begin_wave(self):
        """Admit more buyers, and return the event's owner while they are being served."""
        done_count, self.admitted = self.admitted, self.admitted + BUYER_COUNT // WAVE_COUNT
        await until(lambda: len(self.statuses) >= done_count + BUYERS_AT_ONCE, within_s=300)
        return (await self.service.operator.shard("shop", "gala")).executor

    async def disturb(self):
        """Each wave of buyers but the first meets one fault."""
        service = self.service
        await self.begin_wave()
        await until(lambda: len(self.statuses) == self.admitted, within_s=300)
        owner = await self.begin_wave()
        drain = await service.operator.drain_executor("shop", owner, reason="test", force=True)
        await service.operator.wait_drained("shop", drain.id)
        await service.kill_worker((await self.begin_wave()).partition("-")[0])
        await until(lambda: len(self.statuses) == self.admitted, within_s=300)
        await self.begin_wave()
        with self.connect("shop.db") as database:
            database.execute("BEGIN IMMEDIATE")
            await asyncio.sleep(OUTAGE_S)

    def is_settled(self):
        return {one["state"] for one in self.event()["orders"].values()} <= {"paid", "cancelled"}


async def test_no_seat_is_sold_twice_and_each_charge_ends_with_a_seat_or_a_refund(service):
    source = read_recipe("A ticket shop").replace("HOLD_S = 300", f"HOLD_S = {HOLD_S}")
    (service.servers.folder / "service.py").write_text(source.replace("every=30", "every=1"))
    (service.servers.folder / "payments.py").write_text(PAYMENTS)
    async with aiohttp.ClientSession() as http:
        shop = Shop(service, http)
        shop.query("payments.db", "CREATE TABLE charges (id TEXT PRIMARY KEY, state TEXT)")
        shop.query("payments.db", "PRAGMA journal_mode = WAL")
        await asyncio.gather(*map(shop.start_worker, ["w0", "w1", "w2"]))
        await asyncio.gather(shop.sell(), shop.disturb())
        while True:  # later buyers take the seats that have become free again
            await until(shop.is_settled, within_s=120)
            if not (free := {*map(str, range(SEAT_COUNT))} - shop.event()["seats"].keys()):
                break
            first = len(shop.statuses)
            await asyncio.gather(*(shop.buy(f"o{n}", seat) for n, seat in enumerate(free, first)))

    event, charges = shop.event(), dict(shop.query("payments.db", "SELECT * FROM charges"))
    tickets = {name: one["seat"] for name, one in event["orders"].items() if one["state"] == "paid"}
    assert sorted(map(int, tickets.values())) == list(range(SEAT_COUNT))
    assert event["seats"] == {seat: order for order, seat in tickets.items()}
    assert {order for order, state in charges.items() if state == "charged"} == tickets.keys()
    assert {order for order, status in shop.statuses.items() if status == 200} <= tickets.keys()
    assert {shop.statuses[order] for order in tickets}.isdisjoint({402, 409})
    assert {200, 402, 409, 503} <= set(shop.statuses.values()) <= {200, 402, 409, 502, 503, None}
    assert "refunded" in charges.values()
    print(Counter(shop.statuses.values()), Counter(charges.values()))  # noqa: T201
