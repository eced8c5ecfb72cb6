"""Peers receive the right requests and are compared per round."""

import json
import math

import pytest

from bench.fanout.routers import Fleet, Watch
from bench.peers import etcd, handoffs, watching
from bench.peers.beats import rows_of
from bench.peers.driver import command, field, report, varint
from bench.peers.installed import unavailable_peers
from bench.peers.routers import EtcdRouter


def test_numbers_and_bytes_are_written_as_protobuf_has_them():
    assert varint(0) == b"\x00"
    assert varint(300) == b"\xac\x02"  # the example from the protobuf documentation
    assert field(1, 150) == b"\x08\x96\x01"
    assert field(2, b"testing") == b"\x12\x07testing"


def test_a_command_is_written_as_redis_reads_it():
    assert command("SET", "k", "vv") == b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nvv\r\n"


def test_a_report_has_the_requested_number_of_changing_loads():
    assert len(report(100, 1)) == 100
    assert report(100, 1) != report(100, 2)


def test_ratios_are_taken_round_by_round():
    result = {"ours": [300.0, 100.0, 310.0], "etcd_http": [100.0, 30.0, 100.0]}
    (row,) = rows_of(result, {"etcd_http": "etcd x"})
    assert (row.value, row.peer_value, row.peer) == (300.0, 100.0, "etcd x")
    assert math.isclose(row.ratio or 0.0, 3.1)


def test_without_a_peer_there_is_our_figure_alone():
    (row,) = rows_of({"ours": [300.0]}, {})
    assert row.ratio is None


def test_routers_and_moves_are_compared_by_their_medians():
    data = {
        "ours": [
            watching.Notification(0.2, 80.0),
            watching.Notification(9.9, 90.0),
            watching.Notification(0.1, 100.0),
        ],
        "etcd_http": [watching.Notification(1.0, 45.0)],
    }
    know, cost = watching.rows_of(data, {"etcd_http": "etcd x"})
    assert (know.name, know.value, know.ratio) == ("routers_know_etcd_http", 0.2, 5.0)
    assert (cost.name, cost.value, cost.ratio) == ("cpu_per_router_second_etcd_http", 90.0, 0.5)
    moves = {"ours": [handoffs.Moved(0.02, 0.004)], "etcd_http": [handoffs.Moved(0.01, 0.008)]}
    took, spent = handoffs.rows_of(moves, {"etcd_http": "etcd x"})
    assert (took.name, took.ratio) == ("move_etcd_http", 0.5)
    assert (spent.name, spent.ratio) == ("move_processor_time_etcd_http", 2.0)


def test_an_etcd_range_covers_all_keys_with_the_prefix():
    assert etcd.decode(etcd.range_end("/shards/")) == "/shards0"
    body = json.loads(etcd.swap("k", 7, {"owner": "e"}).body)
    assert body["compare"][0]["mod_revision"] == "7"
    assert etcd.decode_json(body["success"][0]["request_put"]["value"]) == {"owner": "e"}


def test_a_watch_counts_each_event_once_however_its_lines_are_split():
    data = (
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4a\r\n"
        b'{"result":{"header":{"revision":"3"},"created":true}}\n\r\n5f\r\n'
        b'{"result":{"header":{"revision":"4"},"events":[{"kv":{}}]}}\n\r\n'
    )
    for size in (1, 7, len(data)):
        fleet = Fleet(Watch([], "/shards/", "", routers=1))
        router = EtcdRouter(fleet)
        for at in range(0, len(data), size):
            router.data_received(data[at : at + size])
        assert (fleet.waiting, fleet.refused) == (1, 0)
        assert {revision: seen.routers for revision, seen in fleet.seen.items()} == {4: 1}


def test_a_refused_watch_is_counted():
    fleet = Fleet(Watch([], "/shards/", "", routers=1))
    EtcdRouter(fleet).data_received(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")
    assert (fleet.waiting, fleet.refused) == (0, 1)


@pytest.mark.skipif(
    "etcd_http" in unavailable_peers(), reason=f"{unavailable_peers().get('etcd_http')}"
)
@pytest.mark.slow
async def test_a_shard_of_etcd_is_handed_over_by_both_executors(tmp_path):
    async with handoffs.of_etcd(tmp_path) as served:
        assert set(served.starts.owners.values()) == {"executor-0"}
        await served.move("3", "executor-1")
        await served.starts.until("3", "executor-1")
        assert served.starts.owners["3"] == "executor-1"
        assert served.starts.owners["4"] == "executor-0"


async def test_waiting_for_a_missing_start_times_out(monkeypatch):
    monkeypatch.setattr(handoffs, "MOVED_S", 0.01)
    with pytest.raises(TimeoutError):
        await handoffs.Starts().until("3", "executor-1")
