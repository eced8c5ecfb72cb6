"""The kinds of request that are measured, and the server each is sent to."""

import random
from dataclasses import dataclass
from typing import Final

from bench.api import target
from bench.api.driver import JSON, MSGPACK, Request
from bench.api.target import LARGE, TYPICAL, Fleet, Held

LINEARIZABLE: Final = "?consistency=linearizable"


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of request."""

    name: str
    connections: list[list[Request]]
    is_forwarded: bool = False
    """Sent to a follower. The baseline is a direct request to the leader."""


def of_one_node(held: dict[Fleet, Held], rng: random.Random) -> list[Kind]:
    """Return heartbeats of every size and media type, and local and linearizable lookups."""
    result = []
    for name, media in (("json", JSON), ("msgpack", MSGPACK)):
        result += [
            Kind(f"heartbeats_0_{name}", _beats(held, TYPICAL, rng, media, has_loads=False)),
            Kind(f"heartbeats_100_{name}", _beats(held, TYPICAL, rng, media)),
            Kind(f"heartbeats_1000_{name}", _beats(held, LARGE, rng, media)),
        ]
    return result + _lookups(rng)


def of_three_nodes(held: dict[Fleet, Held], rng: random.Random) -> list[Kind]:
    """Return the typical requests, sent to the leader and through a follower."""
    beats = _beats(held, TYPICAL, rng, JSON)
    local, proven = _lookups(rng)
    return [
        Kind("heartbeats_100_json", beats),
        local,
        proven,
        Kind("heartbeats_100_json_forwarded", beats, is_forwarded=True),
        Kind("lookups_linearizable_forwarded", proven.connections, is_forwarded=True),
    ]


def _beats(
    held: dict[Fleet, Held],
    fleet: Fleet,
    rng: random.Random,
    media: str,
    *,
    has_loads: bool = True,
) -> list[list[Request]]:
    return target.heartbeats(fleet, held[fleet], rng, media, has_loads=has_loads)


def _lookups(rng: random.Random) -> list[Kind]:
    return [
        Kind("lookups_local", target.lookups(rng)),
        Kind("lookups_linearizable", target.lookups(rng, query=LINEARIZABLE)),
    ]
