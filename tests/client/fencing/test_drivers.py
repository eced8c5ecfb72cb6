"""`SqlFence` gives the same guarantees with every supported SQL driver.

Its `admit` records a shard's epoch in the table `shard_fence`, and raises `FencedOut` if a higher
one is there. Every test runs once for each driver and row type in `DRIVERS`. `db` is an empty
database, and `open_client` connects to it with that driver.

`token(epoch)` names a shard of the namespace "jobs", and the epoch under which a writer owns it.
"""

import pytest

from shard_coordinator import FencedOut
from shard_coordinator.fencing import sql
from tests.client.fencing.clients import DRIVERS, await_if_needed
from tests.client.fencing.databases import Database, marks_for
from tests.client.fencing.examples import token

pytestmark = pytest.mark.parametrize(
    ("kind", "open_client"),
    [
        pytest.param(kind, open_client, marks=marks_for(kind), id=f"{kind}-{name}")
        for kind, name, open_client in DRIVERS
    ],
)
EPOCH = 2**53 - 3  # EPOCH + 2 is the largest epoch
# Quotes, non-ASCII text and every driver's placeholder syntax.
KEY = "é😀 '\"\\ %s ? {} :p1 $1; --"


async def test_only_lower_epochs_are_rejected(db: Database, open_client):
    async with open_client(db, autocommit=False) as client:
        for epoch in (EPOCH, EPOCH, EPOCH + 2):
            await client.admit(token(epoch, key=KEY))
        await client.execute("COMMIT")
    async with open_client(db, autocommit=False) as client:
        with pytest.raises(FencedOut) as rejected:
            await client.admit(token(epoch=EPOCH + 1, key=KEY))
        await client.execute("COMMIT")
    assert rejected.value.highest == EPOCH + 2
    assert db.execute("SELECT * FROM shard_fence") == [("jobs", KEY, EPOCH + 2)]


async def test_a_batch_returns_exactly_the_rejected_shards(db: Database, open_client, monkeypatch):
    monkeypatch.setattr(sql, "_BATCH_SHARDS", 2)
    former = token(EPOCH, key=KEY)
    async with open_client(db, autocommit=False) as client:
        assert await client.admit_all([]) == {}
        assert await client.admit_all([token(EPOCH + 1, key=KEY), token(5, key="a")]) == {}
        rejected = await client.admit_all([former, *(token(6, key=key) for key in "aabc")])
        await client.execute("COMMIT")
    assert {shard: error.highest for shard, error in rejected.items()} == {former: EPOCH + 1}
    stored = dict(db.execute("SELECT shard, epoch FROM shard_fence"))
    assert stored == {KEY: EPOCH + 1, "a": 6, "b": 6, "c": 6}
    async with open_client(db, autocommit=True) as client:
        with pytest.raises(RuntimeError, match="begin a transaction"):
            await client.admit_all([token(6, key=key) for key in "ab"])


async def test_autocommit_needs_an_explicit_transaction(db: Database, open_client):
    async with open_client(db, autocommit=True) as client:
        # A first, a repeated and a higher epoch must each notice the missing transaction.
        for epoch in (5, 5, 6):
            with pytest.raises(RuntimeError, match="begin a transaction"):
                await client.admit(token(epoch))
        await client.execute("BEGIN")
        await client.admit(token(epoch=7))
        await client.execute("ROLLBACK")
        with pytest.raises(RuntimeError, match="begin a transaction"):
            await client.admit(token(epoch=6))
    # In autocommit mode the epoch was recorded before the error. Only the 7 was rolled back.
    assert db.execute("SELECT epoch FROM shard_fence") == [(6,)]


async def test_mixing_up_admit_and_admit_async_names_the_right_one(db: Database, open_client):
    async with open_client(db, autocommit=False) as client:
        if client.is_async:
            # This leaves a row count that looks like that of a successful update.
            await client.execute("SELECT 1")
            wrong_method, advice = client.fence.admit, r"fence\.admit_async\("
        else:
            wrong_method, advice = client.fence.admit_async, r"fence\.admit\("
        with pytest.raises(TypeError, match=advice):
            await await_if_needed(wrong_method(client.target, token(epoch=5)))
