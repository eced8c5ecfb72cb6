"""Reading the `memory_limit` option, and measuring a real process."""

import mmap
import sys

import pytest

from shard_coordinator import Executor, blocking
from shard_coordinator.executor.loads.memory_limit import (
    ceiling_for,
    parse_memory_limit,
    process_bytes,
)

MIB = 2**20


@pytest.mark.parametrize(
    ("limit", "size"),
    [
        *((one, 512 * MIB) for one in (512 * MIB, "536870912", "512Mi", " 512 MiB\r\n", "0.5Gi")),
        *((one, 512 * MIB) for one in ("524288Ki", "512mi", "512\u00a0Mi")),
        *(
            (one, 512 * MIB) for one in ('"512Mi"', "'512Mi'")
        ),  # as `docker run --env-file` leaves them
        *((one, 2 * 10**9) for one in (2e9, "2G", "2g", "2 GB", "2000M", "2e9", "2E+09")),
        ("1Ti", 2**40),
        ("9223372036854771712", 2**53 - 1),  # no limit in cgroup v1
        *((one, None) for one in (None, "", " ", "max\n", "infinity")),
    ],
    ids=repr,
)
def test_ordinary_spellings_are_accepted(limit, size):
    assert parse_memory_limit(limit) == size


@pytest.mark.parametrize(
    "limit",
    [0, 512, "512", -(2**30), True, "1,5G", "80%", "Mi", "2G 1M", "nan", b"2G", [2**30]],
    ids=repr,
)
def test_anything_else_is_rejected_with_examples(limit):
    with pytest.raises(ValueError, match=r"memory_limit must be .*'512Mi'"):
        parse_memory_limit(limit)


@pytest.mark.parametrize("kind", [Executor, blocking.Executor], ids=["async", "blocking"])
def test_it_is_rejected_beside_max_memory(kind):
    with pytest.raises(ValueError, match="either `memory_limit` or `max_memory`"):
        kind("127.0.0.1:1", namespace="a", memory_limit="1G", max_memory=500)


def test_an_empty_variable_is_no_limit_and_allows_max_memory():
    assert parse_memory_limit("", max_memory=500) is None


def test_the_ceiling_leaves_out_the_margin_and_the_empty_process():
    assert ceiling_for(200 * MIB, 40 * MIB) == 130 * MIB
    with pytest.raises(ValueError, match=r"100Mi, which leaves no room.*uses 90Mi.*--preload"):
        ceiling_for(100 * MIB, 90 * MIB)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_written_memory_counts_but_a_mapped_file_does_not(tmp_path):
    (path := tmp_path / "model").write_bytes(bytes(32 * MIB))
    before = process_bytes()
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        assert mapped.find(b"x") == -1
        assert process_bytes() - before < 8 * MIB
    with mmap.mmap(-1, 32 * MIB, flags=mmap.MAP_PRIVATE) as private:
        private[:: mmap.PAGESIZE] = b"x" * (32 * MIB // mmap.PAGESIZE)
        assert process_bytes() - before > 24 * MIB
