"""Log entries of 8 to 128 KiB are compressed, once all nodes can read storage format 2.

A *format* is a version of the encoding of entries, and format 2 added compression. `readable` is
the newest one that all nodes can read. `decode` returns the entry's format and its command.
"""

import zlib

import msgspec
import pytest

from coordinator.store.codec import FORMATS, MalformedError, compress_entry
from tests.core import command_builders as cmd


def declare_command(key_count):
    return cmd.declare_shards(*(f"tenant-{number}" for number in range(key_count)))


def test_a_large_entry_is_compressed_and_round_trips():
    plain = FORMATS.encode(declare_command(key_count=2_000), readable=2)
    assert len(compress_entry(plain)) < len(plain) / 3
    assert FORMATS.decode(compress_entry(plain)) == (
        2,
        declare_command(key_count=2_000),
    )


@pytest.mark.parametrize("key_count", [1, 20_000], ids=["below 8 KiB", "above 128 KiB"])
def test_entries_below_or_above_the_size_range_stay_uncompressed(key_count):
    plain = FORMATS.encode(declare_command(key_count), readable=2)
    assert compress_entry(plain) == plain


def test_corrupt_and_oversized_entries_are_malformed():
    # Invalid zlib data, a body that is not bytes, and one that expands to more than 128 KiB.
    for body in (
        b"not zlib",
        7,
        zlib.compress(FORMATS.encode(declare_command(key_count=20_000), readable=2)),
    ):
        with pytest.raises(MalformedError):
            # An entry is encoded as its format, its type and its body.
            FORMATS.decode(msgspec.msgpack.encode((2, "Compressed", body)))
