"""Both HTTP APIs get equivalent writes, and unavailable servers are omitted from the rows."""

import base64
import json

from bench import writes
from bench.peers import etcd
from bench.writes import CONNECTIONS, DURABLE, PEER, Measured, rows_of

OWNERS = [(str(number), f"executor-{number % 8}") for number in range(writes.POOL)]


def measured(figure):
    return Measured(figure, figure, figure, figure)


def results_of(*servers):
    return {(name, count): [measured(2.0)] for name in servers for count in CONNECTIONS}


def test_a_pin_names_the_executor_that_owns_the_shard_anyway():
    (requests, *_) = writes.pins(OWNERS, 4)
    assert len(requests) == writes.KEYS
    owners = dict(OWNERS)
    for request in requests:
        key = request.path.split("/")[-2]
        assert json.loads(request.body) == {"executor": owners[key]}


def test_a_put_carries_an_assignment_through_the_gateway():
    (requests, *_) = writes.puts(4)
    assert len(requests) == writes.KEYS
    body = json.loads(requests[0].body)
    assert base64.b64decode(body["key"]).startswith(b"/bench/shards/")
    assert json.loads(base64.b64decode(body["value"]))["owner"] == "executor-17"


def test_without_the_peer_there_are_our_figures_and_no_ratio():
    rows = rows_of(results_of(DURABLE, "ours"))
    assert {row.peer for row in rows} == {None}
    assert {row.ratio for row in rows} == {None}
    assert len({row.name for row in rows}) == len(rows) == 2 * len(CONNECTIONS) * 4 * 3


def test_beside_the_peer_more_writes_and_less_time_are_better(monkeypatch):
    monkeypatch.setattr(writes, "peer_name", lambda: "peer")
    figures = results_of(DURABLE, "ours", PEER)
    figures[PEER, 1] = [Measured(4.0, 1.0, 1.0, 1.0)]
    ratios = {row.name: row.ratio for row in rows_of(figures)}
    assert ratios["http_writes_per_s_journal_1"] == 0.5
    assert ratios["http_write_latency_p50_journal_1"] == 0.5
    assert ratios["http_processor_time_memory_1"] == 0.5
    assert ratios["http_writes_per_s_journal_64"] == 1.0


def test_rounds_are_reported_as_their_median_and_range():
    results = results_of(DURABLE, "ours")
    results[DURABLE, 1] = [measured(9.0), measured(1.0), measured(2.0)]
    values = {row.name: row.value for row in rows_of(results)}
    name = "http_writes_per_s_journal_1"
    assert (values[f"{name}_min"], values[name], values[f"{name}_max"]) == (1.0, 2.0, 9.0)


def test_the_etcd_version_is_parsed():
    assert etcd.version_of("etcd Version: 3.4.23\nGit SHA: x") == "3.4.23"
    assert etcd.version_of("") == "of unknown version"
