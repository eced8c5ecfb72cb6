"""The web benchmark's checks and arithmetic.

A part fails unless each key's counter returned 1, 2, 3 and so on, in any order.
A repeated, skipped or reset count would mean two owners, a request that ran twice, or lost state.
"""

import asyncio
import contextlib
import dataclasses
import json
import os
import sqlite3
from types import SimpleNamespace

import pytest

from bench.samples import Samples
from bench.web import command, rates, value_app
from bench.web.client import CounterResponse, require_consecutive_counts
from bench.web.comparison import Turn
from bench.web.document_apps import new_document
from bench.web.servers import STORED_COUNTER
from bench.web.shared_connection import SharedConnection
from bench.web.sizes import QUICK
from bench.web.stores import RunningStore
from bench.web.traffic import Increments
from bench.web.value_app import new_value
from bench.web.workloads import COUNTER


def responses(key, counts):
    return [CounterResponse(worker_pid=1, key=key, count=count) for count in counts]


@pytest.mark.parametrize(
    ("counts", "error"),
    [([1, 2, 2], "2 instead of 3"), ([3, 1], "3 instead of 2"), ([1, 2, 1], "1 instead of 2")],
    ids=["repeated", "skipped", "reset"],
)
def test_only_the_key_with_a_wrong_count_fails_the_run(counts, error):
    with pytest.raises(RuntimeError, match=f"key 'wrong' returned count {error}"):
        require_consecutive_counts(responses("reordered", [2, 1, 3]) + responses("wrong", counts))


async def test_a_count_that_the_database_lacks_fails_the_run(tmp_path):
    async def increment(key):
        return CounterResponse(worker_pid=1, key=key, count=1)

    server = SimpleNamespace(
        app=STORED_COUNTER,
        store=RunningStore(f"sqlite:///{tmp_path}/state.db", pids=[]),
        connect_clients=lambda _: contextlib.nullcontext([SimpleNamespace(increment=increment)]),
    )
    traffic = Increments(server, QUICK, key_count=1, saved_within_s=0)
    async with traffic.callers():  # requests each key once
        pass
    with contextlib.closing(sqlite3.connect(tmp_path / "state.db", isolation_level=None)) as table:
        table.execute("CREATE TABLE shard_state (state_key, value)")
        with pytest.raises(RuntimeError, match="the database has 0 of 1 increments"):
            await traffic.check()
        table.execute("INSERT INTO shard_state VALUES ('key-0', ?)", [json.dumps({"count": 1})])
        await traffic.check()


def test_a_ratio_above_one_favours_the_middleware():
    samples = Samples()
    ours = Turn(cpu_s_each=0.001, per_s=900, forwarded_fraction=0.5)
    theirs = Turn(cpu_s_each=0.002, per_s=300, forwarded_fraction=0)
    COUNTER["warm"].record(samples, ours=ours, theirs=theirs)
    our_line, their_line = samples.to_table().lines
    assert our_line[1:] == ["2", "3", "1 ms", "900 /s", "50 %", COUNTER["warm"].ours.crash_loses]
    assert their_line[1:] == ["", "", "2 ms", "300 /s", "", COUNTER["warm"].theirs.crash_loses]


@pytest.mark.parametrize("size_bytes", [20_000, 200_000])
def test_a_document_has_the_stated_size(size_bytes):
    assert len(new_document(size_bytes)) == pytest.approx(size_bytes, rel=0.01)


async def test_a_failed_part_discards_only_its_own_results(tmp_path, monkeypatch):
    async def fail(_launcher, _sizes, samples):
        samples.add("wrong", "column", 1)
        raise RuntimeError("lost a count")

    async def succeed(_launcher, _sizes, samples):
        samples.add("right", "column", 2)

    monkeypatch.setattr(command, "TABLES", {"table": ("", {"fail": fail, "succeed": succeed})})
    result = await command.measure(tmp_path, ["fail", "succeed"], QUICK)
    assert result.tables["web-table"].lines == [["right", "2"]]
    assert result.failures == ["fail: RuntimeError('lost a count')"]


@pytest.mark.parametrize(
    ("ratio_by_rate", "text"),
    [
        ({0.1: 0.5, 10: 1.5}, "breaks even at about 1 changes"),
        (
            {0.1: 1.1, 1: 0.9, 16: 1.3},
            "about 2 changes per key and second (interpolated between 1 ",
        ),
        ({0.1: 1.0, 10: 4}, "less CPU at every measured rate"),
        ({0.1: 1.1, 10: 0.9}, "more CPU even at the highest"),
    ],
    ids=["one crossing", "the last crossing counts", "always ahead", "behind at the end"],
)
def test_the_break_even_rate_is_interpolated(ratio_by_rate, text):
    assert text in rates.describe_break_even(ratio_by_rate)


async def test_an_open_loop_sends_while_earlier_requests_are_unanswered():
    sizes = dataclasses.replace(QUICK, saves_s=0, paced_turn_s=3 / rates.REQUESTS_PER_S)
    all_sent = asyncio.Barrier(3)
    turn = await rates.run_turn([all_sent.wait] * 3, [os.getpid()], sizes, seed=0)
    assert len(turn.latencies_s) == 3


@pytest.mark.parametrize("size_bytes", [5_000, 1_000_000])
def test_a_value_has_the_stated_size(size_bytes):
    text = json.dumps(new_value(size_bytes), separators=(",", ":"))
    assert len(text) == pytest.approx(size_bytes, rel=0.01)


def test_a_collection_is_reported(monkeypatch):
    monkeypatch.setattr(value_app, "gc", SimpleNamespace(callbacks=[]))
    monkeypatch.setattr(value_app, "time", clock := SimpleNamespace(monotonic=lambda: 0.0))
    watch = value_app.PauseWatch()
    watch.report()
    (on_collection,) = value_app.gc.callbacks
    on_collection("start", {})
    clock.monotonic = lambda: 0.25
    on_collection("stop", {})
    assert watch.report() == value_app.Pauses(collection_s=0.25)
    assert watch.report() == value_app.Pauses()


async def test_the_minimal_redis_client_matches_replies_to_requests():
    client, written = SharedConnection(), asyncio.Queue()
    client.connection_made(SimpleNamespace(is_closing=lambda: False, write=written.put_nowait))
    results = asyncio.gather(*map(client.incr, "abcd"), return_exceptions=True)
    assert (await written.get()).count(b"INCR") == 4
    for chunk in (b":7\r\n:1", b"2\r", b"\n-ERR wrong type\r\n"):
        client.data_received(chunk)
    client.connection_lost(None)
    first, second, refused, unanswered = await results
    assert (first, second) == (7, 12)
    assert str(refused) == "INCR c: b'-ERR wrong type'"
    assert "connection was lost" in str(unanswered)
