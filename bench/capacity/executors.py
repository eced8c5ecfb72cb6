"""Simulates the executors of one namespace: `python -m bench.capacity.executors FILE`.

They send the requests of a kit at rest, over raw sockets, because 10,000 executors built on the kit
need about ten cores. The process answers each line on stdin with its `Counts` as a JSON line.
"""

import asyncio
import gc
import math
import random
import re
import sys
import time
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
import uvloop

from bench.api.driver import length_of
from shard_coordinator._support.retry import DEFAULT_LEASE_S, poll_limits_s, poll_wait_s
from shard_coordinator.executor.assignments import POLL_WAIT_S, PREFER
from shard_coordinator.protocol import AssignmentsAnswer, HeartbeatAnswer, decoded

JOIN_S: Final = 4.0
"""Joins are spread over this time, and with them the heartbeats."""
TIMEOUT_S: Final = 2.5
RETRY_S: Final = 1.0
REFUSED_RETRY_S: Final = 10.0
_LEADER: Final = re.compile(rb"\r\nX-Leader: (\S+)")


class Group(msgspec.Struct, frozen=True):
    """The driver's settings."""

    urls: list[str]
    source: str
    """The loopback address to connect from. A node limits the connections per address."""
    namespace: str
    executors: int


class Counts(msgspec.Struct):
    """The state of a group of executors."""

    joined: int = 0
    refused: int = 0
    """Executors that were told that the cluster is full, and have not joined since."""
    lost: int = 0
    """Executors whose lease has ever run out."""
    shards: int = 0


class Line(asyncio.Protocol):
    """A connection with one request in flight."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.host = ""
        self.response: asyncio.Future[bytes] | None = None
        self._buffer = b""

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        head = self._buffer.find(b"\r\n\r\n")
        if head >= 0 and len(self._buffer) >= head + 4 + length_of(self._buffer, head):
            self._finish(self._buffer)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._finish(b"")

    def _finish(self, response: bytes) -> None:
        self._buffer = b""
        if self.response is not None and not self.response.done():
            self.response.set_result(response)


class Client:
    """Sends requests to one node, and moves to another when that fails."""

    def __init__(self, group: Group, rng: random.Random, *, follows_leader: bool) -> None:
        self._group = group
        self._rng = rng
        self._follows_leader = follows_leader
        self._url = rng.choice(group.urls)
        self._line: Line | None = None

    async def request(self, head: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        """Return the status and the body. The status is 0 if there was no response."""
        loop = asyncio.get_running_loop()
        try:
            line = await self._connect()
        except OSError:
            response = b""
        else:
            line.response = loop.create_future()
            line.transport.write(f"{head}Host: {line.host}\r\n\r\n".encode() + body)
            timer = loop.call_later(timeout_s, line.transport.abort)
            response = await line.response
            timer.cancel()
        if not response:
            self._url, self._line = self._rng.choice(self._group.urls), None
            return 0, b""
        leader = _LEADER.search(response) if self._follows_leader else None
        if leader is not None and leader[1].decode() != self._url:
            line.transport.close()
            self._url, self._line = leader[1].decode(), None
        return int(response[9:12]), response.partition(b"\r\n\r\n")[2]

    async def _connect(self) -> Line:
        if self._line is None or self._line.transport.is_closing():
            url = urlsplit(self._url)
            async with asyncio.timeout(TIMEOUT_S):
                transport, self._line = await asyncio.get_running_loop().create_connection(
                    Line, url.hostname or "", url.port or 80, local_addr=(self._group.source, 0)
                )
            self._line.transport, self._line.host = transport, url.netloc
        return self._line


class Executor:
    """Sends heartbeats, reports constant loads and polls for assignments."""

    def __init__(self, group: Group, number: int) -> None:
        self.deadline = math.inf
        self.is_refused = False
        self.has_lapsed = False
        self.shards: dict[str, dict[str, float]] = {}
        self._group = group
        self._name = f"executor-{number}"
        self._path = f"/v1/namespaces/{group.namespace}/executors/{self._name}"
        self._rng = random.Random(self._path)
        self._joined = asyncio.Event()
        self._reported_at = -math.inf

    async def run(self) -> None:
        """Run until cancelled."""
        await asyncio.sleep(self._rng.uniform(0.0, JOIN_S))
        await asyncio.gather(self._beat(), self._poll())

    async def _beat(self) -> None:
        client = Client(self._group, self._rng, follows_leader=True)
        sequence, due_s = 0, 0.0
        while True:
            sequence, sent_at = sequence + 1, time.monotonic()
            has_report = sent_at > self._reported_at + due_s
            body = self._heartbeat(sequence, has_report=has_report)
            if has_report:
                self._reported_at = sent_at
            head = (
                f"POST {self._path}/heartbeat HTTP/1.1\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\n"
            )
            status, content = await client.request(head, body, TIMEOUT_S)
            self.has_lapsed |= time.monotonic() > self.deadline
            if status != 200:
                self.is_refused |= b"cluster_full" in content
                due_s, retry_s = 0.0, REFUSED_RETRY_S if self.is_refused else RETRY_S
                await asyncio.sleep(retry_s * self._rng.uniform(0.5, 1.0))
                continue
            renewal = decoded(content, HeartbeatAnswer)
            self.deadline, self.is_refused = sent_at + 0.99 * renewal.lease_ttl_s, False
            self._joined.set()
            due_s = renewal.report_interval_s - renewal.heartbeat_interval_s
            if has_report or renewal.report_interval_s:
                pause_s = renewal.heartbeat_interval_s * self._rng.uniform(0.9, 1.0)
                await asyncio.sleep(sent_at + pause_s - time.monotonic())

    def _heartbeat(self, sequence: int, *, has_report: bool) -> bytes:
        fields = {
            "incarnation": self._name,
            "sequence": sequence,
            "joining": not self._joined.is_set(),
            "host": f"host-{self._name}",
            "address": f"{self._name}:7933",
            "capacity": 1.0,
            "process": {"cpu_cores": 0.5, "event_loop_lag_s": 0.001},
        }
        return msgspec.json.encode(fields | {"shards": self.shards} if has_report else fields)

    async def _poll(self) -> None:
        await self._joined.wait()
        client, cursor = Client(self._group, self._rng, follows_leader=False), ""
        longest_s, slack_s = poll_limits_s(DEFAULT_LEASE_S, POLL_WAIT_S)
        while True:
            wait_s = poll_wait_s(longest_s, self._rng)
            after = f"&after={cursor}&wait={wait_s * 1e3:.0f}ms" if cursor else ""
            head = (
                f"GET {self._path}/assignments?incarnation={self._name}{after} HTTP/1.1\r\n"
                f"Prefer: {PREFER}\r\n"
            )
            status, content = await client.request(head, b"", wait_s + slack_s)
            if status == 200:
                cursor = self._apply(decoded(content, AssignmentsAnswer))
            elif status != 304:
                await asyncio.sleep(RETRY_S * self._rng.uniform(1.0, 2.0))

    def _apply(self, response: AssignmentsAnswer) -> str:
        for key in list(self.shards) if response.removed is None else response.removed:
            self.shards.pop(key, None)
        for one in response.assignments:
            self.shards[one.key] = {"epoch": one.epoch, "load": 0.005123456789012345}
        self._reported_at = -math.inf
        return response.cursor


def count(executors: list[Executor], now: float) -> Counts:
    """Summarize the executors' state."""
    return Counts(
        joined=sum(one.deadline < math.inf for one in executors),
        refused=sum(one.is_refused for one in executors),
        lost=sum(one.has_lapsed or now > one.deadline for one in executors),
        shards=sum(len(one.shards) for one in executors),
    )


async def run(group: Group) -> None:
    """Run until stdin closes."""
    executors = [Executor(group, number) for number in range(group.executors)]
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(one.run()) for one in executors]
        gc.freeze()
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(count(executors, time.monotonic())).decode(), flush=True)
        for task in running:
            task.cancel()


if __name__ == "__main__":
    uvloop.run(run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Group)))
