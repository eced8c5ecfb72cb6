"""An outage of the SQLite file of an example."""

import asyncio
import contextlib
import sqlite3

OUTAGE_S = 12  # above a store's `timeout_s`


async def refuse_writes(file):
    with contextlib.closing(sqlite3.connect(file, timeout=30, check_same_thread=False)) as database:
        await asyncio.to_thread(database.execute, "BEGIN IMMEDIATE")
        await asyncio.sleep(OUTAGE_S)
