"""Large entries can be stored compressed."""

import zlib

import msgspec
import pytest

from coordinator.store.codec import FORMATS, MalformedError, compress_entry
from tests.core.builders import declare


def keys(count):
    return declare(*(f"tenant-{number}" for number in range(count)))


def test_round_trip():
    plain = FORMATS.encode(keys(2_000), 2)
    assert compress_entry(plain, 1) == plain
    assert len(compress_entry(plain, 2)) < len(plain) / 3
    assert FORMATS.decode(compress_entry(plain, 2)) == (2, keys(2_000))


@pytest.mark.parametrize("count", [1, 20_000])
def test_other_sizes_stay_plain(count):
    plain = FORMATS.encode(keys(count), 2)
    assert compress_entry(plain, 2) == plain


def test_corrupt_and_oversized_entries_are_malformed():
    for body in (b"not zlib", 7, zlib.compress(FORMATS.encode(keys(20_000), 2))):
        with pytest.raises(MalformedError):
            FORMATS.decode(msgspec.msgpack.encode((2, "Compressed", body)))
