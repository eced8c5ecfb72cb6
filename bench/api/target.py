"""Sets up executors that own real shards, and builds the requests to measure.

The executors exist only as records. The driver sends their heartbeats.
"""

import asyncio
import random
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

import msgspec

from bench.api.driver import FIRST_SEQUENCE, JSON, Request
from tests.rig.nodes import Nodes

NAMESPACE: Final = "bench"
LOOKUPS: Final = 200
"""The number of distinct keys that a connection cycles through."""
POLICY: Final = {
    "lease_ttl_s": 1.0,  # a new namespace starts assigning after one lease
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.5,
    "balancer": {"mode": "off"},
}
LONG_LEASE: Final = {
    "lease_ttl_s": 600.0,  # no lease expires during other measurements
    "heartbeat_interval_s": 60.0,
}
KIND: Final = {"kind": "fixed"}
RETRYABLE: Final = {503, 504}
"""Retryable: no leader, an unknown outcome, or claims still being collected."""
PLACE_S: Final = 120.0
"""Enough for 100,000 shards on a busy machine."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """The executors of a namespace, each with one connection and the same number of shards."""

    namespace: str
    executors: int
    loads: int
    """Shards per executor, which is also the number of loads per heartbeat."""

    @property
    def shards(self) -> int:
        """The total number of shards."""
        return self.executors * self.loads

    @property
    def names(self) -> list[str]:
        """The executor names."""
        return [f"executor-{number}" for number in range(self.executors)]

    def path(self, executor: str) -> str:
        """Return an executor's API path."""
        return f"/v1/namespaces/{self.namespace}/executors/{executor}"


TYPICAL: Final = Fleet(NAMESPACE, 64, 100)


class Assignment(msgspec.Struct, frozen=True):
    """One shard assigned to an executor."""

    key: str
    epoch: int


class Assignments(msgspec.Struct, frozen=True):
    """An executor's assignments."""

    assignments: list[Assignment]


Held = dict[str, dict[str, int]]
"""What each executor owns: key -> epoch."""


async def create_fleet(nodes: Nodes, fleet: Fleet = TYPICAL) -> Held:
    """Create the namespace, register the executors and assign their shards."""
    space = f"/v1/namespaces/{fleet.namespace}"
    await request_ok(nodes, "PUT", space, {**KIND, "shard_count": fleet.shards, "policy": POLICY})
    await request_ok(nodes, "PATCH", space, {"policy": LONG_LEASE})
    for name in fleet.names:
        joining = {"incarnation": name, "sequence": 1, "joining": True, "shards": {}}
        await request_ok(nodes, "POST", f"{fleet.path(name)}/heartbeat", joining)
    async with asyncio.timeout(PLACE_S):
        while True:
            held = {name: await _held(nodes, fleet.path(name), name) for name in fleet.names}
            if sum(map(len, held.values())) == fleet.shards:
                return held
            await asyncio.sleep(0.2)


async def request_ok(nodes: Nodes, method: str, path: str, body: object = None) -> bytes:
    """Send a request to any node, retrying while there is no leader. Raises on other errors."""
    async with asyncio.timeout(PLACE_S):
        while True:
            status, response = await nodes.request(
                method, f"{nodes.urls[0]}{path}", body=body, timeout_s=PLACE_S
            )
            if status in {200, 201}:
                return response
            if status not in RETRYABLE:
                raise RuntimeError(f"{method} {path}: {status} {response!r}")
            await asyncio.sleep(0.1)


async def _held(nodes: Nodes, path: str, name: str) -> dict[str, int]:
    response = await request_ok(nodes, "GET", f"{path}/assignments?incarnation={name}")
    result = msgspec.json.decode(response, type=Assignments)
    return {one.key: one.epoch for one in result.assignments}


def heartbeats(
    fleet: Fleet, held: Held, rng: random.Random, media: str = JSON, *, has_loads: bool = True
) -> list[list[Request]]:
    """Build one connection's heartbeat per executor, reporting each shard and its load.

    Without loads, the heartbeat reports that the shards are unchanged.
    """
    encode = msgspec.json.encode if media == JSON else msgspec.msgpack.encode
    return [
        [
            Request(
                "POST",
                f"{fleet.path(name)}/heartbeat",
                encode(
                    {
                        "incarnation": name,
                        "sequence": FIRST_SEQUENCE,
                        "host": f"host-{number // 8}",
                        "address": f"10.0.0.{number}:7933",
                        "capacity": 1.0,
                        "process": {"cpu_cores": 0.83, "event_loop_lag_s": 0.004, "backlog": 0},
                    }
                    | ({"shards": _loads(shards, rng)} if has_loads else {})
                ),
                media,
            )
        ]
        for number, (name, shards) in enumerate(held.items())
    ]


def _loads(shards: dict[str, int], rng: random.Random) -> dict[str, object]:
    return {key: {"epoch": epoch, "load": round(rng.random(), 4)} for key, epoch in shards.items()}


def lookups(rng: random.Random, fleet: Fleet = TYPICAL, query: str = "") -> list[list[Request]]:
    """Build lookups for the same number of connections, each with its own keys."""
    return [
        [
            Request("GET", f"/v1/namespaces/{fleet.namespace}/shards/{quote(key)}/owner{query}")
            for key in (str(rng.randrange(fleet.shards)) for _ in range(LOOKUPS))
        ]
        for _ in range(fleet.executors)
    ]
