"""Peers receive the right requests and are compared per round."""

import json
import math

import pytest

from bench.fanout.routers import Fleet, Watch
from bench.peers import etcd, handoffs, watching
from bench.peers.beats import rows_of
from bench.peers.driver import command, field, report, varint
from bench.peers.installed import lacks
from bench.peers.routers import EtcdRouter


def test_numbers_and_bytes_are_written_as_protobuf_has_them():
    assert varint(0) == b"\x00"
    assert varint(300) == b"\xac\x02"  # the example from the protobuf documentation
    assert field(1, 150) == b"\x08\x96\x01"
    assert field(2, b"testing") == b"\x12\x07testing"


def test_a_command_is_written_as_redis_reads_it():
    assert command("SET", "k", "vv") == b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\nvv\r\n"


def test_a_report_has_as_many_loads_as_wanted_and_other_ones_each_time():
    assert len(report(100, 1)) == 100
    assert report(100, 1) != report(100, 2)


def test_ratios_are_taken_round_by_round():
    found = {"ours": [300.0, 100.0, 310.0], "etcd_http": [100.0, 30.0, 100.0]}
    (row,) = rows_of(found, {"etcd_http": "etcd x"})
    assert (row.value, row.peer_value, row.peer) == (300.0, 100.0, "etcd x")
    assert math.isclose(row.ratio or 0.0, 3.1)


def test_without_a_peer_there_is_our_figure_alone():
    (row,) = rows_of({"ours": [300.0]}, {})
    assert row.ratio is None


def test_routers_and_moves_are_compared_by_their_medians():
    told = {
        "ours": [watching.Told(0.2, 80.0), watching.Told(9.9, 90.0), watching.Told(0.1, 100.0)],
        "etcd_http": [watching.Told(1.0, 45.0)],
    }
    know, cost = watching.rows_of(told, {"etcd_http": "etcd x"})
    assert (know.name, know.value, know.ratio) == ("routers_know_etcd_http", 0.2, 5.0)
    assert (cost.name, cost.value, cost.ratio) == ("cpu_per_router_second_etcd_http", 90.0, 0.5)
    moves = {"ours": [handoffs.Moved(0.02, 0.004)], "etcd_http": [handoffs.Moved(0.01, 0.008)]}
    took, spent = handoffs.rows_of(moves, {"etcd_http": "etcd x"})
    assert (took.name, took.ratio) == ("move_etcd_http", 0.5)
    assert (spent.name, spent.ratio) == ("move_processor_time_etcd_http", 2.0)


def test_a_range_of_etcd_ends_behind_all_keys_that_begin_so():
    assert etcd.text_of(etcd.beyond("/shards/")) == "/shards0"
    body = json.loads(etcd.swap("k", 7, {"owner": "e"}).body)
    assert body["compare"][0]["mod_revision"] == "7"
    assert etcd.decoded(body["success"][0]["request_put"]["value"]) == {"owner": "e"}


def test_a_watch_notes_each_event_once_however_its_lines_are_cut():
    told = (
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4a\r\n"
        b'{"result":{"header":{"revision":"3"},"created":true}}\n\r\n5f\r\n'
        b'{"result":{"header":{"revision":"4"},"events":[{"kv":{}}]}}\n\r\n'
    )
    for size in (1, 7, len(told)):
        fleet = Fleet(Watch([], "/shards/", "", routers=1))
        router = EtcdRouter(fleet)
        for at in range(0, len(told), size):
            router.data_received(told[at : at + size])
        assert (fleet.waiting, fleet.refused) == (1, 0)
        assert {revision: seen.routers for revision, seen in fleet.seen.items()} == {4: 1}


def test_a_watch_that_is_refused_is_told_of():
    fleet = Fleet(Watch([], "/shards/", "", routers=1))
    EtcdRouter(fleet).data_received(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")
    assert (fleet.waiting, fleet.refused) == (0, 1)


@pytest.mark.skipif("etcd_http" in lacks(), reason=f"{lacks().get('etcd_http')}")
@pytest.mark.slow
async def test_a_shard_of_etcd_is_handed_over_by_both_executors(tmp_path):
    async with handoffs.of_etcd(tmp_path) as served:
        assert set(served.starts.owners.values()) == {"executor-0"}
        await served.order("3", "executor-1")
        await served.starts.until("3", "executor-1")
        assert served.starts.owners["3"] == "executor-1"
        assert served.starts.owners["4"] == "executor-0"


async def test_who_waits_for_a_start_that_never_comes_is_told(monkeypatch):
    monkeypatch.setattr(handoffs, "MOVED_S", 0.01)
    with pytest.raises(TimeoutError):
        await handoffs.Starts().until("3", "executor-1")
