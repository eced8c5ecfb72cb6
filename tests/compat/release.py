"""Reads the fixtures in `fixtures/VERSION/`, which were recorded by running each release.

The compatibility tests check against them that the present code still works with the stored data
and the interfaces of earlier releases.
"""

import gzip
import json
from pathlib import Path

import msgspec

from tests.rig.releases import RELEASE_COMMITS

FIXTURES = Path(__file__).with_name("fixtures")
VERSIONS = list(RELEASE_COMMITS)
"""Oldest first. As text, "0.10.0" would sort before "0.2.0"."""


def read_fixture(name, version=VERSIONS[0]):
    """Return a decoded fixture, by default that of the oldest release."""
    data = (FIXTURES / version / name).read_bytes()
    if name.endswith(".json"):
        return json.loads(data)
    data = gzip.decompress(data)
    return msgspec.msgpack.decode(data) if name.endswith(".msgpack.gz") else data


def read_fixture_of_each_release(name):
    """Return a fixture by version, of every release that has it."""
    versions = [version for version in VERSIONS if (FIXTURES / version / name).exists()]
    assert versions[-1:] == VERSIONS[-1:], f"the newest release lacks {name}"
    return {version: read_fixture(name, version) for version in versions}


def versions_and_keys(by_version):
    """List a (version, key) pair for each key of each release's fixture."""
    return [(version, key) for version, fixture in by_version.items() for key in fixture]
