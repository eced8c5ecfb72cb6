"""The decoders of peer input reject invalid bytes quickly and with the documented error.

Each of the `TARGETS` feeds bytes to one decoder and raises if it misbehaves, so calling it is the
check. `CORPUS` holds valid inputs for each. `python -m tests.fuzz` runs the same targets longer,
guided by coverage.

A link is a connection between two nodes, whose first message is a hello. `accept_link` returns one
without a socket, which reports its messages and errors to its owner. A link's `transport` is None
once it is closed.
"""

import random
import sys
import time
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.consensus.base.codec import (
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    REQUIRED_FIELDS,
    Malformed,
    decode_message,
    pack,
    unpack,
)
from coordinator.consensus.transport.handshake import encode_hello
from tests.fuzz.__main__ import main
from tests.fuzz.corpus import length_prefixed, mutated, seed_corpus, valid_messages
from tests.fuzz.targets import HELLO, TARGETS, RecordingOwner, accept_link

HYPOTHESIS_SETTINGS = settings(max_examples=150, deadline=None, derandomize=True, database=None)
CORPUS = seed_corpus()


@pytest.mark.heavy
@pytest.mark.parametrize("target", TARGETS)
@HYPOTHESIS_SETTINGS
@given(data=st.data())
def test_arbitrary_bytes_are_decoded_or_rejected_as_documented(target, data):
    TARGETS[target](data.draw(st.binary(max_size=300)))


@pytest.mark.heavy
@pytest.mark.parametrize("target", TARGETS)
@HYPOTHESIS_SETTINGS
@given(data=st.data())
def test_mutated_inputs_are_decoded_or_rejected(target, data):
    payload = data.draw(st.sampled_from(CORPUS[target]))
    rng = random.Random(data.draw(st.integers(0, 2**32)))
    for _ in range(data.draw(st.integers(1, 3))):
        payload = mutated(payload, rng)
    TARGETS[target](payload)


@pytest.mark.parametrize("target", TARGETS)
def test_valid_inputs_raise_nothing(target):
    for payload in CORPUS[target]:
        TARGETS[target](payload)


def test_every_message_decodes_with_all_optional_fields():
    messages = valid_messages()
    assert {message["type"] for message in messages} == set(REQUIRED_FIELDS)
    for message in messages:
        assert decode_message(pack(message)) == message


@HYPOTHESIS_SETTINGS
@given(st.data())
def test_framing_is_independent_of_read_boundaries(data):
    messages = [pack(message) for message in valid_messages()]
    sent = data.draw(st.lists(st.sampled_from(messages), min_size=1, max_size=8))
    stream = length_prefixed(encode_hello(HELLO)) + b"".join(map(length_prefixed, sent))
    owner = RecordingOwner()
    link, _ = accept_link(owner)
    at = 0
    while at < len(stream):
        end = at + data.draw(st.integers(1, len(stream)))
        link.data_received(stream[at:end])
        at = end
    assert owner.delivered == [decode_message(frame) for frame in sent]
    assert link.transport is not None


MAP_WITH_KEY_X = b"\x81\xa1x"


def array_header(length):
    return b"\xdd" + length.to_bytes(4, "big")


def map_header(length):
    return b"\xdf" + length.to_bytes(4, "big")


@pytest.mark.parametrize(
    "frame",
    [
        array_header(FRAME_BYTES_MAX - 5),
        map_header(FRAME_BYTES_MAX // 2),
        array_header(FRAME_BYTES_MAX // 2) * 500,
        (MAP_WITH_KEY_X + map_header(1 << 22)) * 400,
        b"\x91" * 100_000,  # nested arrays of one item
        b"\xc6\xff\xff\xff\xff",  # 4 GiB of binary data
    ],
    ids=["array", "map", "nested arrays", "nested maps", "deep", "bytes"],
)
def test_false_lengths_in_the_largest_frame_cost_no_memory_or_time(frame):
    """Each frame starts with msgpack headers that announce more data than follows."""
    data = frame + b"\xc0" * (FRAME_BYTES_MAX - len(frame) - 1000)  # padded with nil values
    tracemalloc.start()
    try:
        started_at = time.process_time()
        with pytest.raises(Malformed):
            unpack(data)
        spent_s = time.process_time() - started_at
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert spent_s < 2.0  # 0.1 s without tracing
    assert peak < 3 * FRAME_BYTES_MAX


def test_memory_for_an_unknown_client_is_bounded():
    owner = RecordingOwner()
    link, _ = accept_link(owner)
    # The first read announces a large hello. The later ones only serve to fill it with garbage.
    read = (HANDSHAKE_BYTES_MAX - 1).to_bytes(4, "little") + b"x" * 1000
    for _ in range(100):
        link.data_received(read)
        if link.transport is None:
            break
    assert owner.errors == ["link_malformed"]
    assert len(link._buffer) < HANDSHAKE_BYTES_MAX + 2 * len(read)


def test_an_invalid_frame_after_a_valid_hello_is_reported():
    owner = RecordingOwner()
    link, _ = accept_link(owner)
    link.data_received(length_prefixed(encode_hello(HELLO)))
    link.data_received(length_prefixed(b"\xc1"))  # never valid in msgpack
    assert owner.errors == ["link_malformed"]


def test_the_link_targets_accept_empty_input():
    """These two targets feed their bytes to a link. Neither may raise."""
    TARGETS["unidentified_peer"](b"")
    TARGETS["frames"](b"")


def test_the_fuzz_command_exits_with_status_2_if_its_fuzzing_library_is_missing(
    monkeypatch, capsys
):
    monkeypatch.setitem(sys.modules, "atheris", None)  # makes it unimportable
    monkeypatch.setattr(sys, "argv", ["tests.fuzz"])
    assert main() == 2
    assert "needs atheris" in capsys.readouterr().err
