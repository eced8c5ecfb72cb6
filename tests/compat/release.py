"""Reads the release's fixtures."""

import gzip
import json
from pathlib import Path

import msgspec

FIXTURES = Path(__file__).with_name("fixtures")


def read_fixture(name):
    data = (FIXTURES / name).read_bytes()
    if name.endswith(".json"):
        return json.loads(data)
    data = gzip.decompress(data)
    return msgspec.msgpack.decode(data) if name.endswith(".msgpack.gz") else data
