"""Serves and makes calls, under either version. The arguments are `serve|call NAMESPACE URL`.

A caller prints what has arrived, as JSON.
"""

import asyncio
import enum
import json
import os
import sys
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

from shard_coordinator import Executor, Method, Router

AT = datetime(2027, 1, 31, 23, 30, tzinfo=ZoneInfo("America/New_York"))


class Why(enum.Enum):
    FROZEN = "frozen"


@dataclass(frozen=True)
class Seat:
    row: int


@dataclass
class NewerSeat:
    row: int
    dry_run: bool = True


@dataclass
class Sale:
    at: datetime
    seats: dict[Seat, datetime]
    extra: dict[str, Any]
    id: UUID = field(init=False)

    def __post_init__(self):
        self.id = uuid4()


class DeclinedError(Exception):
    def __init__(self, why, missing):
        super().__init__("declined")
        self.why, self.missing = why, missing


book, echo = Method[Sale, Sale]("book"), Method[bytes, bytes]("echo")
pay = Method[None, None]("pay", raises=(DeclinedError,))


async def serve(namespace, url):
    executor = Executor(url, namespace=namespace, name=namespace)

    async def answer(_shard, request):
        return request

    for method in book, echo, Method[Seat, Seat]("hold"):
        executor.serve(method)(answer)

    @executor.serve(pay)
    async def on_pay(_shard, _request):
        raise DeclinedError(Why.FROZEN, Decimal("1.5"))

    async with executor:
        await executor.run_until_signalled()


async def call(namespace, url):
    sale, data = Sale(AT, {Seat(1): AT}, {"pair": (1, 2)}), b"\xc1" * 100_000
    async with Router(url, namespace=namespace) as router:
        sold = await router.ask("a", book, sale, timeout_s=120)
        error = (await router.ask_many({"a": None}, pay)).errors["a"]
        seen = {
            "is_whole": sold.seats == sale.seats and await router.ask("a", echo, data) == data,
            "row": (await router.ask("a", Method[NewerSeat, Seat]("hold"), NewerSeat(3))).row,
            "at": sold.at.isoformat(),
            "pair": repr(sold.extra["pair"]),
            "has_same_id": sold.id == sale.id,
            "error": repr([type(error).__name__, error.why, error.missing]),
        }
    sys.stdout.write(json.dumps(seen))


if __name__ == "__main__":
    os.environ["SHARDCTL_PEER_HOST"] = "127.0.0.1"
    asyncio.run({"serve": serve, "call": call}[sys.argv[1]](*sys.argv[2:]))
