"""The decoders of peer input reject invalid bytes quickly and with the documented error.

Each target in `tests/fuzz/targets.py` feeds bytes to one decoder and raises if it misbehaves, so
calling it is the check. A link is a connection between two nodes. It starts with a hello, and
`Owner` records its messages and errors. `python -m tests.fuzz` runs the same targets longer, guided
by coverage.

`CORPUS` holds valid inputs for each target, and `mutated` corrupts one at random. `linked(owner)`
returns a link that is fed by hand, and `framed` adds a message's length prefix. A link's
`transport` is None once it is closed. Atheris is the fuzzing library that the command needs.
"""

import random
import subprocess
import sys
import time
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.consensus.base.codec import (
    FRAME_BYTES_MAX,
    REQUIRED_FIELDS,
    Malformed,
    decode_message,
    pack,
    unpack,
)
from coordinator.consensus.transport.handshake import encode_hello
from tests.fuzz.corpus import framed, mutated, valid, valid_messages
from tests.fuzz.targets import HELLO, TARGETS, Owner, frames, linked, unidentified_peer

HYPOTHESIS_SETTINGS = settings(max_examples=150, deadline=None, derandomize=True, database=None)
CORPUS = valid()


@pytest.mark.parametrize("target", TARGETS)
@HYPOTHESIS_SETTINGS
@given(data=st.data())
def test_arbitrary_bytes_are_decoded_or_rejected_as_documented(target, data):
    TARGETS[target](data.draw(st.binary(max_size=300)))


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
def test_valid_bytes_are_read(target):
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
    messages = [pack(m) for m in valid_messages()]
    sent = data.draw(st.lists(st.sampled_from(messages), min_size=1, max_size=8))
    stream = framed(encode_hello(HELLO)) + b"".join(map(framed, sent))
    owner = Owner()
    link, _ = linked(owner)
    at = 0
    while at < len(stream):
        end = at + data.draw(st.integers(1, len(stream)))
        link.data_received(stream[at:end])
        at = end
    assert owner.delivered == [decode_message(frame) for frame in sent]
    assert link.transport is not None


@pytest.mark.parametrize(
    "frame",
    [
        b"\xdd" + (FRAME_BYTES_MAX - 5).to_bytes(4, "big"),
        b"\xdf" + (FRAME_BYTES_MAX // 2).to_bytes(4, "big"),
        b"".join(b"\xdd" + (FRAME_BYTES_MAX // 2).to_bytes(4, "big") for _ in range(500)),
        b"".join(b"\x81\xa1x\xdf" + (1 << 22).to_bytes(4, "big") for _ in range(400)),
        b"\x91" * 100_000,
        b"\xc6\xff\xff\xff\xff",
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
    owner = Owner()
    link, _ = linked(owner)
    for _ in range(100):
        link.data_received(b"\xff\x3f\0\0" + b"x" * 1000)  # 16,383 bytes are announced
        if link.transport is None:
            break
    assert owner.events == ["link_malformed"]
    assert len(link._buffer) < 20_000  # one announced frame and one read


def test_an_invalid_frame_is_reported():
    owner = Owner()
    link, _ = linked(owner)
    link.data_received(framed(encode_hello(HELLO)))
    link.data_received(framed(b"\xc1"))  # never valid in msgpack
    assert owner.events != []


def test_the_link_targets_accept_empty_input():
    unidentified_peer(b"")
    frames(b"")


def test_the_fuzz_command_exits_with_status_2_if_atheris_is_missing():
    hidden = "import sys; sys.modules['atheris'] = None; import runpy; sys.argv = ['tests.fuzz']"
    result = subprocess.run(
        [sys.executable, "-c", f"{hidden}; runpy.run_module('tests.fuzz', run_name='__main__')"],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert result.returncode == 2
    assert "needs atheris" in result.stderr
