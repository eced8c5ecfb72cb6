"""The statements for receipts and messages, on each kind of database."""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator._support.database_time import override_database_time
from shard_coordinator.fencing.tokens import Token
from shard_coordinator.ownership.messages import Failure, Setback
from shard_coordinator.stored.database import message_queries
from shard_coordinator.stored.database.databases import connect
from shard_coordinator.stored.database.receipt_queries import Lookup, find_receipts, sweep_receipts
from shard_coordinator.stored.database.stuck_messages import StuckMessages
from shard_coordinator.stored.database.table import Row, Table, Write
from shard_coordinator.stored.database.urls import find_database
from shard_coordinator.stored.notes import Answered, Cancelled, Erased, Sent, Taken

SERVERS = [pytest.param(kind, marks=pytest.mark.slow) for kind in ("postgresql", "mariadb")]
pytestmark = pytest.mark.parametrize("kind", ["sqlite", *SERVERS])

numbers = itertools.count(1)


def sent(key, body="x", *, after_s=0, name="", table="shard_state"):
    return Sent(f"{next(numbers):032x}", table, "n", key, "m", name, body.encode(), after_s, False)


class Tables:
    """One connection, and a clock that only the test advances."""

    def __init__(self, url, stack):
        self.database, self.now_ms = find_database(url), 10**12
        connection = stack.enter_context(contextlib.closing(connect(self.database, 30)))
        self.table = Table(connection, self.database, "shard_state")
        self.messages = self.table.messages
        self.stuck = StuckMessages(self.table.for_notes, self.database.kind, "shard_state", "n")
        self._rows = {}

    def write_of(self, key, *notes, epoch=1):
        token, seen = Token("n", key, epoch), self._rows.get(key)
        self.table.raise_fences([token])
        new = self._rows[key] = Row(1 + (seen.version if seen else 0), epoch)
        return Write(token, key, b"{}", seen, new, notes)

    def commit(self, key, *notes):
        assert self.table.write([self.write_of(key, *notes)], time.monotonic() + 60)[1] is None

    def inbox(self, key):
        return [message.body.decode() for message in self.messages.inboxes([("n", key)])[0]]

    def receipt(self, key, call_id, table="shard_state"):
        return find_receipts(self.table.for_notes, table, [Lookup("n", key, call_id, "m")])[0]


@pytest.fixture
def tables(url):
    with contextlib.ExitStack() as stack:
        tables = Tables(url, stack)
        override_database_time(lambda: tables.now_ms)
        stack.callback(override_database_time, None)
        yield tables


def test_notes_are_committed_only_with_their_own_value(tables):
    good = tables.write_of("ann", Answered("1", "m", b"a", 60), sent("bob", "from ann"))
    late = tables.write_of("cyd", Answered("1", "m", b"c", 60), sent("bob", "from cyd"))
    tables.table.raise_fences([Token("n", "cyd", 2)])
    _, (ann, cyd) = tables.table.write([good, late], time.monotonic() + 60)
    assert cyd.row is None
    assert tables.receipt("cyd", "1") is None
    assert tables.receipt("ann", "1") == (b"a" if ann.row else None)
    assert tables.inbox("bob") == (["from ann"] if ann.row else [])


def test_a_former_owner_removes_nothing(tables):
    tables.commit("ann", Answered("1", "m", b"a", 60), timer := sent("ann", name="t"))
    write = tables.write_of("ann", Taken(timer.id), Cancelled("t"), Erased())
    tables.table.raise_fences([Token("n", "ann", 2)])
    assert tables.table.write([write], time.monotonic() + 60)[0] == 0
    assert (tables.inbox("ann"), tables.receipt("ann", "1")) == (["x"], b"a")


def test_notes_belong_to_one_table(tables):
    tables.commit("ann", Answered("1", "m", b"a", 60), sent("bob", table="staging"))
    assert tables.receipt("ann", "1", table="staging") is None
    assert tables.inbox("bob") == tables.messages.claim("n") == []


def test_a_name_replaces_only_earlier_messages_of_its_sender(tables):
    tables.commit("ann", sent("bob", "old", name="t"), sent("bob", "other name", name="T"))
    tables.commit("cyd", sent("bob", "other sender", name="t"))
    notes = Cancelled("t"), sent("bob", "1", name="t"), Cancelled("t"), sent("bob", "2", name="t")
    tables.commit("ann", *notes)
    assert tables.inbox("bob") == ["other name", "other sender", "2"]


def test_an_erasure_keeps_the_ids_and_the_messages_of_other_keys(tables):
    tables.commit("bob", sent("ann", "in"), Answered("1", "m", b"b", 60))
    tables.commit("ann", Answered("1", "m", b"a", 60), sent("ann", "saved"), sent("bob", "out"))
    before = Answered("2", "m", b"a", 60), sent("ann", "unsaved")
    tables.commit("ann", *before, Erased(), Answered("3", "m", b"a", 60), sent("ann", "later"))
    assert [tables.receipt("ann", one) for one in "123"] == [b"", b"", b"a"]
    assert tables.receipt("bob", "1") == b"b"
    assert (tables.inbox("ann"), tables.inbox("bob")) == (["in", "later"], ["out"])


def test_a_retry_holds_back_only_its_senders_messages_without_a_delay(tables):
    tables.commit("ann", bad := sent("bob", "bad"), sent("bob", "next"), sent("bob", after_s=1))
    tables.commit("cyd", sent("bob", "other"))
    tables.messages.record([Failure(bad.id, Setback.FAILED, 5, "no\0 \N{SNOWMAN}")])
    tables.now_ms += 1000
    assert tables.inbox("bob") == ["other", "x"]
    tables.now_ms += 4000
    assert tables.inbox("bob") == ["other", "x", "bad"]
    retry = tables.messages.inboxes([("n", "bob")])[0][-1]
    assert (retry.is_retry, retry.attempts, retry.failing_s) == (True, 1, 5)
    tables.messages.record([Failure(bad.id, Setback.DEAD, 0, "rejected")])
    assert tables.inbox("bob") == ["next", "other", "x"]


def test_only_dead_messages_are_retried_or_dropped(tables):
    ids = [(message := sent("bob", str(n)), tables.commit("ann", message))[0].id for n in range(3)]
    tables.messages.record([Failure(one, Setback.DEAD, 0, "rejected") for one in ids[:2]])
    assert tables.stuck.count(is_dead=False).total == 0
    tables.now_ms += 61_000
    assert tables.stuck.count(is_dead=False).total == 1
    total, oldest = tables.stuck.count(is_dead=True)
    assert (total, oldest.id, oldest.key, oldest.error) == (2, ids[0], "bob", "rejected")
    assert tables.stuck.retry([ids[0], ids[2]]) == 1
    assert tables.stuck.drop(ids) == 1
    assert tables.inbox("bob") == ["2", "0"]
    assert tables.stuck.oldest(10, is_dead=True) == []


def test_a_scan_finds_each_message_once_when_it_becomes_due(tables, monkeypatch):
    monkeypatch.setattr(message_queries, "SCAN_MAX", 2)
    tables.commit("ann", sent("early"), *(sent(key, after_s=1) for key in "abc"))
    assert tables.messages.next_due_ms("n") == tables.now_ms + 1000
    scanned, found = tables.messages.scan("n", None), []
    tables.now_ms += 1000
    for _ in range(3):
        scanned = tables.messages.scan("n", scanned.cursor)
        found.append(sorted(scanned.keys))
    assert found == [["a", "b"], ["c"], []]


def test_a_scan_names_a_key_once_and_in_the_order_of_its_latest_message(tables):
    delays_s = {"a": (1, 1, 4), "b": (3,), "B": (2, 2)}
    tables.commit("ann", *(sent(key, after_s=s) for key, all_s in delays_s.items() for s in all_s))
    cursor = tables.messages.scan("n", None).cursor
    tables.now_ms += 4000
    assert tables.messages.scan("n", cursor)[::2] == (["B", "b", "a"], False)


def test_a_claim_ends_after_a_while(tables):
    tables.commit("ann", sent("b\N{SNOWMAN}b"), sent("cyd", after_s=60))
    assert [tables.messages.claim("n") for _ in range(2)] == [["b\N{SNOWMAN}b"], []]
    tables.now_ms += 5000
    assert tables.messages.claim("n") == ["b\N{SNOWMAN}b"]


def test_concurrent_claims_get_different_messages(tables):
    tables.commit("ann", *(sent(f"k{n}") for n in range(3000)))
    together = threading.Barrier(8, timeout=60)

    def claim(_number):
        with contextlib.closing(connect(tables.database, 30)) as connection:
            messages = Table(connection, tables.database, "shard_state").messages
            together.wait()
            return messages.claim("n")

    with ThreadPoolExecutor(together.parties) as threads:
        keys = [key for keys in threads.map(claim, range(together.parties)) for key in keys]
    assert len(keys) == len(set(keys)) >= 500


@pytest.mark.heavy
def test_the_largest_transaction_is_one_commit(tables):
    names = [str(n) for n in range(7000)]
    tables.commit("ann", *map(Cancelled, names), *(sent("bob", name=one) for one in names))
    tables.commit("ann", *map(Cancelled, names[1:]))
    assert tables.inbox("bob") == ["x"]


def test_a_large_body_is_read_by_itself(tables):
    tables.commit("ann", message := sent("bob", "x" * 5000))
    assert tables.messages.inboxes([("n", "ann"), ("n", "bob")])[1][0].body is None
    assert tables.messages.body(message.id) == message.body


def test_a_sweep_removes_only_expired_receipts_by_the_real_clock(tables):
    tables.commit("ann", Answered("old", "m", b"a", 60))
    override_database_time(None)
    tables.commit("ann", Answered("new", "m", b"a", 60), sent("bob"), sent("bob", after_s=60))
    assert not sweep_receipts(tables.table.for_notes)
    assert [tables.receipt("ann", one) for one in ("old", "new")] == [None, b"a"]
    assert (tables.inbox("bob"), tables.messages.claim("n")) == (["x"], ["bob"])


def test_polls_read_no_waiting_message_with_the_statistics_of_an_empty_table(tables, kind):
    connection = tables.table.for_notes

    def rows_read():
        connection.select("pg_stat_force_next_flush()", "")
        query = "FROM pg_stat_user_indexes WHERE relname = 'shard_message'"
        return int(connection.select("SUM(idx_tup_read)", query)[0][0])

    if kind == "postgresql":
        connection.execute("ALTER TABLE shard_message SET (autovacuum_enabled = false)")
        tables.commit("ann", *(sent(str(number), table="other") for number in range(1000)))
        connection.execute("ANALYZE shard_message")
        connection.execute("DELETE FROM shard_message")
        connection.execute("ANALYZE shard_message")
    tables.commit("ann", *(sent(str(number), after_s=60) for number in range(2000)))
    before = rows_read() if kind == "postgresql" else None
    cursor = tables.messages.scan("n", None).cursor
    for _ in range(10):  # PostgreSQL keeps a plan from the sixth on
        assert tables.messages.scan("n", cursor)[0] == tables.messages.claim("n") == []
    assert before is None or rows_read() - before < 2000
