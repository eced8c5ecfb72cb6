"""Decoding in slices gives the same result as decoding at once."""

import random

import msgspec
import pytest

from coordinator.api.http import sliced_decoding
from coordinator.api.http.encoding import JSON, MSGPACK, make_decoder
from coordinator.api.http.problems import ApiError
from coordinator.core.model.reports import HeartbeatRequest

decode_at_once = make_decoder(
    HeartbeatRequest, has_msgpack=True, is_optional=False, unique_keys=False
)
ENCODINGS = {
    "json": (JSON, msgspec.json.encode),
    "indented": (JSON, lambda body: b" " + msgspec.json.format(msgspec.json.encode(body))),
    "msgpack": (MSGPACK, msgspec.msgpack.encode),
}
pytestmark = pytest.mark.parametrize(("media", "encode"), ENCODINGS.values(), ids=ENCODINGS)


async def decode_in_slices(headers, payload):
    return await sliced_decoding.decode_in_slices(
        HeartbeatRequest, headers, payload, lambda _, part: part
    )


def random_heartbeat(rng):
    """Its keys look like JSON's syntax. About one of its values is null or has another type."""

    def keys(most=12):
        lengths = rng.choices([1, 3, 9, 90], k=rng.randrange(most))
        return ["".join(rng.choices('\\\\"",,{}[]:aü ', k=length)) for length in lengths]

    def sometimes_wrong(value):
        if rng.random() < 0.01:
            return rng.choice([None, None, -1, "x" * 300, keys(), dict.fromkeys(keys(), 1)])
        if isinstance(value, dict):
            return {key: sometimes_wrong(item) for key, item in value.items()}
        return value

    job = {"running": dict.fromkeys(keys(), 1.5), "overdue": None}
    return sometimes_wrong(
        {
            "incarnation": "i",
            "sequence": 1,
            "shards": {key: {"epoch": 1, "load": 0.5} for key in keys()},
            "stopping": rng.choice([keys(), None]),
            "labels": dict.fromkeys(keys(42), ""),
            "jobs": dict.fromkeys(keys(4), job),
            "key_list": {"digest": "d", "unlisted": keys(), "updated": None},
        }
    )


async def test_slices_change_no_result(media, encode, monkeypatch):
    headers, accepted = {"Content-Type": media}, 0
    for seed in range(200):
        rng = random.Random(seed)
        monkeypatch.setattr(sliced_decoding, "SLICE_BYTES", rng.randrange(8, 400))
        payload = encode(random_heartbeat(rng))
        if seed % 5 == 0:
            cut = rng.randrange(len(payload))
            payload = payload[:cut] + payload[cut + 1 :]
        try:
            expected = decode_at_once(headers, payload)
        except ApiError:
            with pytest.raises(ApiError, match="invalid"):
                await decode_in_slices(headers, payload)
        else:
            accepted += 1
            assert repr(await decode_in_slices(headers, payload)) == repr(expected), seed
    assert 50 < accepted < 150


KEYS = [f"key-{number}" for number in range(2000)]


@pytest.mark.parametrize(
    "fields",
    [
        {"shards": {key: {"epoch": 1} for key in KEYS} | {"last": {"epoch": -1}}},
        {"shards": KEYS},
        {"jobs": {key: {} for key in KEYS}},
        {"jobs": {"sync": {"running": dict.fromkeys(KEYS, 1)}}},
        {"status": "x" * 20_000},
        {"x" * 20_000: 1},
    ],
)
async def test_an_error_is_short_and_names_the_same_field(media, encode, monkeypatch, fields):
    monkeypatch.setattr(sliced_decoding, "SLICE_BYTES", 1000)
    request = {"Content-Type": media}, encode({"incarnation": "i", "sequence": 1, **fields})
    with pytest.raises(ApiError) as at_once:
        decode_at_once(*request)
    with pytest.raises(ApiError) as sliced:
        await decode_in_slices(*request)
    assert sliced.value.errors[0].path == at_once.value.errors[0].path
    assert len(sliced.value.detail) < 500
