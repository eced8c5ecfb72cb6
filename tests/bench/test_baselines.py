"""The benchmarks' minimal clients for etcd and Redis, which the coordinator is compared with."""

import pytest

from bench import handoff
from bench.baselines import etcd_grpc, redis
from bench.baselines.installed import ETCD, Program


def test_numbers_and_bytes_are_encoded_as_protobuf_fields():
    # The first byte is the field's number and type. 150 takes two bytes, and 7 is a length.
    assert etcd_grpc.encode_field(number=1, value=150) == b"\x08\x96\x01"
    assert etcd_grpc.encode_field(number=2, value=b"testing") == b"\x12\x07testing"


def test_a_redis_command_is_an_array_of_strings():
    assert redis.encode_command("GET", "k") == b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"


def test_a_missing_server_is_reported_with_the_package_to_install(capsys):
    program = Program(name="no-such-server", debian_package="a-package")
    # `caption_note` is the sentence about the server in the caption of a table of results.
    assert "(Debian: a-package)" in program.caption_note()
    assert "no-such-server is skipped" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.skipif(not ETCD.is_installed, reason="etcd is not installed")
async def test_executors_on_etcd_hand_a_shard_over(tmp_path):
    ownership = handoff.OwnershipTracker()
    async with handoff.running_etcd(tmp_path, ownership) as request_move:
        # All shards start on the executor "first". The first move takes shard "0" to "second".
        await handoff.time_moves(ownership, request_move, move_count=1)
    assert ownership.owners["0"] == "second"
    assert ownership.overlaps == []  # no shard ever ran on both executors
