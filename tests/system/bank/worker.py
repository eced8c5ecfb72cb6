"""The bank's worker: `worker NAME VERSION DATABASE_URL ROUTER_TOKEN_FILE`.

An account is a list of entries, each with the balance after it. These add one:

- `transfer`, a call with an ID, adds a *debit*, and sends a message.
- That message adds a *credit* to the other account, and sets two timers.
- The first timer adds a *clearing*, and cancels the second, which is never due.
- The task of a customer's account adds a *fee*, and sends a credit to the bank's own account.
"""

import asyncio
import contextlib
import contextvars
import sys
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Literal

from pydantic import BaseModel, Field

from shard_coordinator import Executor, Method, SqlStore, Stream
from shard_coordinator.stored import StoredValue

NAMESPACE, OWN_ACCOUNT = "bank", "own"
START, FEE = Decimal("100.00"), Decimal("0.01")
FEE_EVERY_S, IDLE_S = 1.0, 2.0
CLEARING_S = 5.0  # longer than `IDLE_S`, so that a timer may have to start its key


class Entry(BaseModel):
    kind: Literal["debit", "credit", "clearing", "fee"]
    id: str
    amount: Decimal
    balance: Decimal
    user: str


class Account(BaseModel):
    balance: Decimal = START
    pays_fees: bool = False
    entries: list[Entry] = []


class Transfer(BaseModel):
    id: str
    to: str
    amount: Decimal = Field(gt=0)
    at: datetime | None = None


class Receipt(BaseModel):
    position: int
    entry: Entry
    at: datetime | None


class OverdrawnError(Exception):
    pass


transfer = Method[Transfer, Receipt]("transfer", raises=(OverdrawnError,), once=True)
credit = Method[Transfer, None]("credit", once=True)
clear = Method[str, None]("clear", once=True)
set_fees = Method[bool, None]("set_fees", once=True)
count_and_balance = Method[None, tuple[int, Decimal]]("count_and_balance", read_only=True)
statement = Stream[int, Entry]("statement", read_only=True, resume=lambda seen, _: seen + 1)

user = contextvars.ContextVar("user", default="task")


@contextlib.contextmanager
def set_user(call):
    with user.set("message" if call.is_message else call.metadata["user"]):
        yield


@dataclass
class OpenAccount:
    stored: StoredValue[Account]
    changed: asyncio.Event

    def add(self, kind, entry_id, amount):
        account = self.stored.value
        account.balance += amount
        entry = Entry(
            kind=kind, id=entry_id, amount=amount, balance=account.balance, user=user.get()
        )
        account.entries.append(entry)
        return entry

    def wake_readers(self):
        self.changed.set()
        self.changed.clear()


async def on_transfer(_shard, request, state):
    entry = state.add("debit", request.id, -request.amount)
    state.stored.send(request.to, credit, request)
    await asyncio.sleep(0.02)  # so that a fault meets half of a change
    if entry.balance < 0:
        raise OverdrawnError(request.id)
    state.wake_readers()
    return Receipt(position=len(state.stored.value.entries) - 1, entry=entry, at=request.at)


async def on_credit(shard, request, state):
    state.add("credit", request.id, request.amount)
    state.stored.send(shard.key, clear, request.id, after=CLEARING_S)
    state.stored.send(shard.key, clear, "cancelled", after=86_400, name=request.id)
    state.wake_readers()


def on_clear(_shard, entry_id, state):  # in a thread
    state.add("clearing", entry_id, Decimal(0))
    state.stored.cancel(entry_id)


async def on_set_fees(_shard, pays_fees, state):
    state.stored.value.pays_fees = pays_fees


async def on_count_and_balance(_shard, _request, state):
    return len(state.stored.value.entries), state.stored.value.balance


async def on_statement(_shard, seen, state):
    while True:
        while seen >= len(state.stored.value.entries):
            await state.changed.wait()
        yield state.stored.value.entries[seen]
        seen += 1


async def charge_fees(shard, state):
    while True:
        await asyncio.sleep(FEE_EVERY_S)
        if state.stored.value.pays_fees:
            with shard.in_use():
                await charge_fee(shard.key, state)
        state.wake_readers()  # also for the clearings, whose thread cannot do that


async def charge_fee(key, state):
    async with state.stored.transaction() as account:
        if account.pays_fees:
            entry = state.add("fee", f"fee.{key}.{len(account.entries)}", -FEE)
            request = Transfer(id=entry.id, to=OWN_ACCOUNT, amount=FEE)
            state.stored.send(OWN_ACCOUNT, credit, request)


async def main(name, version, database_url, router_token_file):
    store = SqlStore(database_url, type=Account)

    async def open_account(shard):
        async with store.open(shard), store.use(shard) as stored:
            yield OpenAccount(stored, asyncio.Event())

    executor = Executor(
        namespace=NAMESPACE,
        name=name,
        host=name,
        version=version,
        state=open_account,
        store=store,
        interceptors=[set_user],
        idle_timeout_s=IDLE_S,
        router_token_file=router_token_file,
    )
    executor.serve(transfer)(on_transfer)
    executor.serve(credit)(on_credit)
    executor.serve(clear)(on_clear)
    executor.serve(set_fees)(on_set_fees)
    executor.serve(count_and_balance)(on_count_and_balance)
    executor.serve(statement)(on_statement)
    executor.task(charge_fees)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
