"""The codec of Raft messages and snapshots accepts only well-formed data.

Messages are msgpack maps of known types with typed fields. Anything else raises `Malformed`.
`PickleReplacement` takes the place of `pickle` inside the Raft library. A log entry is (command,
index, term), and the first byte of a command is its type.
"""

import pickle
import struct

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.consensus.base.codec import (
    REQUIRED_FIELDS,
    Malformed,
    PickleReplacement,
    decode_message,
    pack,
    unpack,
)
from tests.consensus.snapshots import decode_snapshot, encode_snapshot

APPEND = {
    "type": "append_entries",
    "term": 3,
    "commit_index": 7,
    "entries": ((b"\0x", 8, 3),),
    "prevLogIdx": 7,
    "prevLogTerm": 2,
    "stamp": 3,  # the sender's term, which every message carries
}


def test_a_message_round_trips():
    assert decode_message(pack(APPEND)) == APPEND


@given(st.binary(max_size=200))
def test_random_bytes_are_malformed_or_a_message(data):
    try:
        message = decode_message(data)
    except Malformed:
        return
    assert message["type"] in REQUIRED_FIELDS


@given(st.data())
def test_a_truncated_message_is_malformed(data):
    content = pack(APPEND)
    cut = data.draw(st.integers(0, len(content) - 1))
    with pytest.raises(Malformed):
        decode_message(content[:cut])


class Exploit:
    """Fails the test if it is ever unpickled."""

    def __reduce__(self):
        return (pytest.fail, ("unpickled",))


def test_a_pickle_is_malformed_and_not_executed():
    with pytest.raises(Malformed):
        decode_message(pickle.dumps(Exploit()))
    with pytest.raises(Malformed):
        PickleReplacement.loads(pickle.dumps(Exploit()))


@pytest.mark.parametrize(
    "value",
    [msgpack.ExtType(1, b"x"), msgpack.Timestamp(1, 2)],
    ids=["extension", "timestamp"],
)
def test_only_plain_data_types_are_decoded(value):
    with pytest.raises(Malformed):
        unpack(msgpack.packb({"type": "ping", "x": value}))


def test_objects_cannot_be_encoded():
    with pytest.raises(TypeError):
        pack({"x": {1, 2}})
    with pytest.raises(TypeError):
        pack(Exploit())


def test_excessive_nesting_is_malformed():
    with pytest.raises(Malformed):
        unpack(b"\x91" * 100_000)  # 0x91 opens an array of one item


def test_a_length_beyond_the_data_is_malformed():
    with pytest.raises(Malformed):
        unpack(b"\xdd" + struct.pack(">I", 0xFFFFFFFF))  # an array of 4 billion items
    with pytest.raises(Malformed):
        unpack(b"\xc6" + struct.pack(">I", 0xFFFFFFFF) + b"x")  # 4 GiB of binary data


@pytest.mark.parametrize(
    "invalid",
    [
        {},
        {"type": 5},
        {"type": ["ping"]},
        {"type": "status"},  # unknown types
        {"type": "add"},
        {"type": "request_vote", "term": 1, "last_log_index": 1},  # a missing field
        {"type": "request_vote", "term": True, "last_log_index": 1, "last_log_term": 1},  # a bool
        {"type": "ping", "extra": 1},  # an unknown field
        {**APPEND, "term": "3"},
        {**APPEND, "commit_index": 1.5},
        {**APPEND, "entries": 5},
        {**APPEND, "entries": ((b"", 8, 3),)},  # an empty command
        {**APPEND, "entries": ((b"x", 8),)},  # no term
        {**APPEND, "entries": (("x", 8, 3),)},  # a command that is not bytes
        {**APPEND, "serialized": (b"x", 1, True)},  # must be (chunk, is_first, is_last)
        {**APPEND, "serialized": (b"x", True)},
        {**APPEND, "stamp": None},
        {**APPEND, "term": -1},  # numbers must be 0 to 2**62
        {**APPEND, "commit_index": (1 << 62) + 1},
        {**APPEND, "stamp": 1 << 63},
        {**APPEND, "prevLogIdx": -1},
        {**APPEND, "entries": ((b"x", -1, 3),)},
        {**APPEND, "entries": ((b"x", 8, 1 << 63),)},
        {"type": "proceed", "nonces": {"n1": 1}},  # `nonces` and `views` map strings to strings
        {"type": "proceed", "nonces": {b"n1": "x"}},
        {"type": "proceed", "nonces": {"n1": "x" * 600}},  # too long
        {"type": "rejoin", "nonce": "x", "views": {str(n): "x" for n in range(65)}},  # too many
    ],
    ids=str,
)
def test_a_message_of_another_shape_is_malformed(invalid):
    with pytest.raises(Malformed):
        decode_message(pack(invalid))


def test_a_snapshot_round_trips():
    entries = ((b"\0a", 4, 1), (b"\0b", 5, 1))
    assert decode_snapshot(encode_snapshot(entries, b"state")) == (entries, b"state")


@given(st.data())
def test_a_snapshot_with_one_changed_byte_is_rejected(data):
    encoded = bytearray(encode_snapshot(((b"\0a", 4, 1), (b"\0b", 5, 1)), b"state"))
    encoded[data.draw(st.integers(0, len(encoded) - 1))] ^= data.draw(st.integers(1, 255))
    with pytest.raises(Malformed):
        decode_snapshot(bytes(encoded))
