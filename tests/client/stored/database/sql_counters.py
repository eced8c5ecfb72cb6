"""Counters in a `SqlStore`, and their rows on each database."""

import contextlib

from shard_coordinator import SqlStore
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard
from tests.client.fencing.databases import run_on_databases

on_all_databases = run_on_databases("sqlite", "postgresql", "mariadb")
EPOCH = 2**52
TIMEOUT_S = 120  # the default is too short for a thousand loads on a very busy machine


def shard_at(epoch, key="0", namespace="n"):
    lease = Lease()
    lease.renew(sent_at=0.0, ttl_s=10.0, interval_s=2.0)
    state = HandleState(key, EPOCH + epoch, lease, now=0.0)
    state.is_granted = True
    return Shard(namespace, state, lambda: 0.0)


@contextlib.asynccontextmanager
async def owner(url, epoch, shard="0", namespace="n"):
    """Yield a function that adds to a key's counter, and returns the count once it is saved."""
    store = SqlStore(url, default={"count": 0}, timeout_s=TIMEOUT_S)
    handle = shard_at(epoch, shard, namespace)

    async def add(key, amount=1):
        async with store.use(handle, key) as counter:
            counter.value["count"] += amount
            if amount:
                await counter.save()
            return counter.value["count"]

    async with store.open(handle):
        yield add


def rows(db):
    return sorted(db.execute("SELECT namespace, state_key, value, version, epoch FROM shard_state"))
