"""`SqlFence` gives the same guarantees with every supported SQL driver.

Its `admit` records a shard's epoch in the table `shard_fence`, and raises `FencedOut` if a higher
one is there. Every test runs once for each driver and row type in `CLIENTS`.
"""

import contextlib

import pytest

from shard_coordinator import FencedOut
from tests.client.fencing.clients import CLIENTS, case, resolved
from tests.client.fencing.examples import token

pytestmark = pytest.mark.parametrize(
    ("kind", "opener", "variant"), [case(kind, *rest, name=name) for kind, name, *rest in CLIENTS]
)
EPOCH = 2**53 - 3  # EPOCH + 2 is the largest epoch
# Quotes, non-ASCII text and every driver's placeholder syntax.
KEY = "é😀 '\"\\ %s ? {} :p1 $1; --"


@pytest.fixture
def connect(db, opener, variant):
    return lambda autocommit=False: contextlib.asynccontextmanager(opener)(db, autocommit, variant)


async def test_only_lower_epochs_are_rejected(db, connect):
    async with connect() as client:
        for epoch in (EPOCH, EPOCH, EPOCH + 2):
            await client.admit(token(epoch, KEY))
        await client.run("COMMIT")
    async with connect() as client:
        with pytest.raises(FencedOut) as late:
            await client.admit(token(EPOCH + 1, KEY))
        await client.run("COMMIT")
    assert late.value.highest == EPOCH + 2
    assert db.run("SELECT * FROM shard_fence") == [("jobs", KEY, EPOCH + 2)]


async def test_autocommit_needs_an_explicit_transaction(db, connect):
    async with connect(autocommit=True) as client:
        for epoch in (5, 5, 6):
            with pytest.raises(RuntimeError, match="begin a transaction"):
                await client.admit(token(epoch))
        await client.run("BEGIN")
        await client.admit(token(7))
        await client.run("ROLLBACK")
        with pytest.raises(RuntimeError, match="begin a transaction"):
            await client.admit(token(6))
    # In autocommit mode the epoch was recorded before the error. Only the 7 was rolled back.
    assert db.run("SELECT epoch FROM shard_fence") == [(6,)]


async def test_mixing_up_admit_and_admit_async_raises_an_error_that_names_the_right_one(connect):
    async with connect() as client:
        if client.is_async:
            await client.run("SELECT 1")  # leaves a row count that looks like a successful update
            wrong, right = client.fence.admit, r"fence\.admit_async\("
        else:
            wrong, right = client.fence.admit_async, r"fence\.admit\("
        with pytest.raises(TypeError, match=right):
            await resolved(wrong(client.target, token(5)))
