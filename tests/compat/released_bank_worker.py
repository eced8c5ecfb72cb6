"""A worker of a bank, under either version. The arguments are `NAME URL DATABASE HAS_ONCE`.

The last release has no `once`, so its worker serves only `visit`, which also writes the account.
"""

import asyncio
import os
import sys
from dataclasses import dataclass, field

from shard_coordinator import Executor, Method, SqlStore

NAMESPACE, START = "bank", 1000


@dataclass
class Account:
    cents: int = START
    visits: int = 0
    effects: list[str] = field(default_factory=list)


@dataclass
class Transfer:
    id: str
    to: str
    cents: int
    after: float


class OverdrawnError(Exception):
    pass


visit = Method[None, str]("visit")


def once_methods():
    return (
        Method[Transfer, int]("transfer", raises=(OverdrawnError,), once=True),
        Method[Transfer, None]("credit", once=True),
    )


def serve_transfers(executor):
    transfer, credit = once_methods()

    @executor.serve(transfer)
    async def on_transfer(_shard, request, state, stored):
        state.cents -= request.cents
        await asyncio.sleep(0.02)  # so that a kill meets half of a change
        if state.cents < 0:
            raise OverdrawnError
        state.effects.append(f"-{request.id}")
        stored.send(request.to, credit, request, after=request.after)
        return len(state.effects)

    @executor.serve(credit)
    async def on_credit(_shard, request, state):
        state.cents += request.cents
        state.effects.append(f"+{request.id}")


async def serve(name, url, database, has_once):
    store = SqlStore(database, type=Account)
    executor = Executor(url, namespace=NAMESPACE, name=name, state=store)

    @executor.serve(visit)
    async def on_visit(_shard, _request, state):
        state.visits += 1
        return name

    if has_once == "yes":
        serve_transfers(executor)
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    os.environ["SHARDCTL_PEER_HOST"] = "127.0.0.1"
    asyncio.run(serve(*sys.argv[1:]))
