"""The model test of `tests/client/stored/model.py` for a `SqlStore`. Set SEEDS for more.

Triggers record the history. Commits are slow, lost, unconfirmed, or arrive long after their error.
"""

import json
import os
import random
import time
from collections import Counter

import pytest

from shard_coordinator import SqlStore
from shard_coordinator.stored.database import sql
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.table import Table
from shard_coordinator.stored.database.urls import find_database
from tests.client.fencing.databases import run_on_databases
from tests.client.stored.model import KEYS, LIMITS, InjectedError, Model, Version

CALL_S = 0.5  # in place of 5 s, so that statements expire during the test
WRITE = Table.write
ER_LOCK_DEADLOCK = 1213


def create_history(db):
    serial = {"sqlite": "INTEGER PRIMARY KEY", "postgresql": "SERIAL", "mariadb": "SERIAL"}
    db.execute("DROP TABLE IF EXISTS history")
    db.execute(f"CREATE TABLE history (place {serial[db.kind]}, state_key TEXT, value TEXT)")
    for event in ("INSERT", "UPDATE", "DELETE"):
        row = "OLD.state_key, NULL" if event == "DELETE" else "NEW.state_key, NEW.value"
        body = f"INSERT INTO history (state_key, value) VALUES ({row});"  # noqa: S608
        if db.kind == "mariadb" and event == "UPDATE":  # it also fires for an unchanged row
            body = f"IF NEW.version <> OLD.version THEN {body} END IF;"
        action = f"BEGIN {body} END"
        if db.kind == "postgresql":
            db.execute(
                f"CREATE OR REPLACE FUNCTION on_{event}() RETURNS trigger LANGUAGE plpgsql"
                f" AS $$ BEGIN {body} RETURN NULL; END $$"
            )
            action = f"EXECUTE FUNCTION on_{event}()"
        db.execute(f"CREATE TRIGGER on_{event} AFTER {event} ON shard_state FOR EACH ROW {action}")


class Database:
    def __init__(self, db, url, seed):
        self.db, self.url, self.rng, self.counts = db, url, random.Random(-seed), Counter()
        self.failure_ratio, self.delayed = 0.12, []
        self.running = []  # the writes of each thread, which outlives a cancelled save
        self.connection = connect(find_database(url), timeout_s=60)
        self.table = Table(self.connection, find_database(url), "shard_state")
        create_history(db)

    def new_store(self):
        return SqlStore(self.url, default=[], timeout_s=2 * CALL_S, **LIMITS)

    def history(self):
        rows = self.db.execute("SELECT state_key, value FROM history ORDER BY place")
        return [Version(key, value and json.loads(value)) for key, value in rows]

    def write(self, table, writes, deadline):
        """Stands in for `Table.write`."""
        self.running.append(writes)
        try:
            return self.write_with_fault(table, writes, deadline)
        finally:
            self.running.remove(writes)

    def may_insert_late(self):
        running = [write for writes in self.running.copy() for write in writes]
        return bool(self.delayed) or any(write.seen is None for write in running)

    def write_with_fault(self, table, writes, deadline):
        fault = self.rng.random() < self.failure_ratio and self.rng.choice("slau")
        self.counts["faults"] += bool(fault)
        if fault == "s":  # slow
            time.sleep(self.rng.uniform(0, 1.5 * CALL_S))
        elif fault == "a":  # arrives later
            self.delayed.append((writes, deadline))
        if fault in {"l", "a"}:  # lost
            raise InjectedError
        result = WRITE(table, writes, deadline)
        if fault == "u":  # unconfirmed
            raise InjectedError
        return result

    def disturb(self, rng, numbers):
        if self.delayed and rng.random() < 0.03:
            WRITE(self.table, *self.delayed.pop(0))
        where = f"WHERE state_key = '{rng.choice(KEYS)}'"
        if rng.random() < 0.02:
            change = f"value = '[{-next(numbers)}]', version = version + 1, epoch = 0"
            self.edit(f"UPDATE shard_state SET {change} {where}")  # noqa: S608
        elif rng.random() < 0.02 and not self.may_insert_late():
            # If a first write is unconfirmed, nothing tells a deletion from the loss of that write.
            self.edit(f"DELETE FROM shard_state {where} AND version > 1")  # noqa: S608

    def edit(self, statement):
        """MariaDB may roll it back, to end a deadlock with a save. The history then lacks it."""
        try:
            self.db.execute(statement)
        except Exception as error:
            if error.args[:1] != (ER_LOCK_DEADLOCK,):
                raise

    def heal(self):
        self.failure_ratio = 0
        while self.delayed:
            WRITE(self.table, *self.delayed.pop())


@pytest.mark.heavy
@run_on_databases("sqlite", "postgresql", "mariadb")
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "2"))))
async def test_random_uses_lose_nothing(db, url, seed, monkeypatch):
    database = Database(db, url, seed)
    monkeypatch.setattr(sql, "CONNECT_S", CALL_S)
    monkeypatch.setattr(sql, "LOCK_WAIT_S", 0)
    monkeypatch.setattr(Table, "write", lambda table, *rest: database.write(table, *rest))  # noqa: PLW0108 - binds `table`
    try:
        await Model(database, seed, pause_s=0.005).run(steps=300)
    finally:
        database.connection.close()
