"""The code that compares the coordinator with etcd and Redis, which `bench.peers` runs.

These are the encoders of their wire formats, the load generator, and the trackers with which the
routing and handoff benchmarks decide that a change has completed.
"""

import asyncio

import pytest

from bench import handoff
from bench.closed_loop import run_clients
from bench.peers import etcd_grpc, redis
from bench.peers.installed import ETCD, Program
from bench.routers import Routers


def test_numbers_and_bytes_are_encoded_as_protobuf_fields():
    assert etcd_grpc.field(1, 150) == b"\x08\x96\x01"
    assert etcd_grpc.field(2, b"testing") == b"\x12\x07testing"


def test_a_redis_command_is_an_array_of_strings():
    assert redis.command("GET", "k") == b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"


def test_a_missing_server_names_its_package(capsys):
    assert "(Debian: a-package)" in Program("no-such-server", "a-package").describe()
    assert "no-such-server is skipped" in capsys.readouterr().err


async def test_a_failed_request_stops_the_load_generator():
    async def send(number):
        if number == 3:
            raise RuntimeError("refused")

    with pytest.raises(ExceptionGroup) as raised:
        await run_clients([send], seconds=60)
    assert raised.group_contains(RuntimeError, match="refused")


async def test_a_change_is_complete_only_when_every_router_has_it():
    routers = Routers()
    # Each router gets a function with which it reports the revision that it has received.
    report_first, report_second = routers.add(), routers.add()
    report_first(7)
    report_second(6)
    waiting = asyncio.create_task(routers.wait_for_revision(7))
    await asyncio.sleep(0)
    assert not waiting.done()
    report_second(8)
    assert await waiting > 0  # the time of the last arrival


def test_a_start_before_the_stop_is_an_overlap():
    ownership = handoff.Ownership()
    ownership.record_start("first", "1")
    ownership.record_stop("1")
    ownership.record_start("second", "1")
    assert ownership.overlaps == []
    ownership.record_start("first", "1")
    assert ownership.overlaps == ["first started shard 1 while second ran it"]


@pytest.mark.slow
@pytest.mark.skipif(not ETCD.is_installed, reason="etcd is not installed")
async def test_executors_on_etcd_hand_a_shard_over(tmp_path):
    ownership = handoff.Ownership()
    async with handoff.on_etcd(tmp_path, ownership) as move:
        # One move: shard "0" goes from the executor "first" to "second".
        await handoff.time_moves(ownership, move, 1)
    assert (ownership.owners["0"], ownership.overlaps) == ("second", [])
