"""Executors that send the kit's requests but run no shards.

10,000 executors built on the kit need about ten cores; these share one. They join, renew their
leases, report constant loads and poll for assignments. They never acknowledge a release.

Use `simulate` in a running event loop, or start this module as a `Driver` with a `Group`. The
process then answers each query with its `Counts`.
"""

import asyncio
import contextlib
import gc
import math
import random
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from shard_coordinator._support.retry import DEFAULT_LEASE_S, poll_limits_s, poll_wait_s
from shard_coordinator.executor.assignments import POLL_WAIT_S, PREFER
from shard_coordinator.protocol import AssignmentsAnswer, HeartbeatAnswer, decoded
from tests.rig.raw_http import Client

TIMEOUT_S: Final = 2.5
RETRY_S: Final = 1.0
REFUSED_RETRY_S: Final = 10.0


class Group(msgspec.Struct, frozen=True):
    """The settings of the executors of one namespace."""

    urls: list[str]
    namespace: str
    executors: int
    source: str = "127.0.0.1"
    """The loopback address to connect from."""
    shard_load: float = 0.005123456789012345
    """The load of every shard. Each executor has a capacity of 1."""
    join_s: float = 4.0
    """Joins are spread over this time, and with them the heartbeats."""


class Counts(msgspec.Struct):
    """The state of a group of executors."""

    joined: int = 0
    refused: int = 0
    """Executors that were told that the cluster is full, and have not joined since."""
    lost: int = 0
    """Executors whose lease has ever run out."""
    shards: int = 0


class SimulatedExecutor:
    """One executor, with one connection for heartbeats and one for long polls."""

    def __init__(self, group: Group, number: int) -> None:
        self.name = f"executor-{number}"
        self.epochs: dict[str, int] = {}
        """The epoch of each assigned shard."""
        self.deadline = math.inf
        """When the lease ends; infinite until the executor has joined."""
        self.is_refused = False
        self.has_lapsed = False
        self._group = group
        self._path = f"/v1/namespaces/{group.namespace}/executors/{self.name}"
        self._rng = random.Random(self._path)
        self._heartbeats = Client(group.urls, self._rng, source=group.source, follows_leader=True)
        self._polls = Client(group.urls, self._rng, source=group.source)
        self._tasks: list[asyncio.Task[None]] = []
        self._joined = asyncio.Event()
        self._sequence = 0
        self._report: msgspec.Raw | None = None
        self._reported_at = -math.inf

    def start(self) -> None:
        """Start sending heartbeats and polling."""
        self._tasks = [asyncio.create_task(self._renew()), asyncio.create_task(self._poll())]

    def crash(self) -> None:
        """Stop at once, without telling the coordinator. Raises if the executor had failed."""
        tasks, self._tasks = self._tasks, []
        self._heartbeats.close()
        self._polls.close()
        for task in tasks:
            if not task.cancel():
                task.result()

    async def heartbeat(self, *, has_report: bool) -> HeartbeatAnswer | None:
        """Send one heartbeat. Return None if it did not renew the lease."""
        self._sequence += 1
        sent_at, body = time.monotonic(), self._encode_heartbeat(has_report=has_report)
        status, content = await self._heartbeats.request(
            "POST", f"{self._path}/heartbeat", body, timeout_s=TIMEOUT_S
        )
        self.has_lapsed |= time.monotonic() > self.deadline
        if status != 200:
            self.is_refused |= b"cluster_full" in content
            return None
        renewal = decoded(content, HeartbeatAnswer)
        self.deadline, self.is_refused = sent_at + 0.99 * renewal.lease_ttl_s, False
        self._joined.set()
        return renewal

    def _encode_heartbeat(self, *, has_report: bool) -> bytes:
        fields: dict[str, object] = {
            "incarnation": self.name,
            "sequence": self._sequence,
            "joining": not self._joined.is_set(),
            "host": f"host-{self.name}",
            "address": f"{self.name}:7933",
            "capacity": 1.0,
            "process": {"cpu_cores": 0.5, "event_loop_lag_s": 0.001},
        }
        if has_report:
            if self._report is None:
                load = self._group.shard_load
                shards = {key: {"epoch": epoch, "load": load} for key, epoch in self.epochs.items()}
                self._report = msgspec.Raw(msgspec.json.encode(shards))
            fields["shards"] = self._report
        return msgspec.json.encode(fields)

    async def _renew(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, self._group.join_s))
        report_after_s = 0.0
        while True:
            sent_at = time.monotonic()
            has_report = sent_at > self._reported_at + report_after_s
            if has_report:
                self._reported_at = sent_at
            renewal = await self.heartbeat(has_report=has_report)
            if renewal is None:
                report_after_s, retry_s = 0.0, REFUSED_RETRY_S if self.is_refused else RETRY_S
                await asyncio.sleep(retry_s * self._rng.uniform(0.5, 1.0))
                continue
            report_after_s = renewal.report_interval_s - renewal.heartbeat_interval_s
            if has_report or renewal.report_interval_s:  # else the leader wants a report now
                pause_s = renewal.heartbeat_interval_s * self._rng.uniform(0.9, 1.0)
                await asyncio.sleep(sent_at + pause_s - time.monotonic())

    async def _poll(self) -> None:
        await self._joined.wait()
        longest_s, slack_s = poll_limits_s(DEFAULT_LEASE_S, POLL_WAIT_S)
        cursor = ""
        while True:
            wait_s = poll_wait_s(longest_s, self._rng)
            after = f"&after={cursor}&wait={wait_s * 1e3:.0f}ms" if cursor else ""
            status, content = await self._polls.request(
                "GET",
                f"{self._path}/assignments?incarnation={self.name}{after}",
                timeout_s=wait_s + slack_s,
                headers=f"Prefer: {PREFER}\r\n",
            )
            if status == 200:
                response = decoded(content, AssignmentsAnswer)
                self._apply(response)
                cursor = response.cursor
            elif status != 304:
                await asyncio.sleep(RETRY_S * self._rng.uniform(1.0, 2.0))

    def _apply(self, response: AssignmentsAnswer) -> None:
        if response.removed is None:
            self.epochs.clear()
        for key in response.removed or ():
            self.epochs.pop(key, None)
        self.epochs.update((one.key, one.epoch) for one in response.assignments)
        self._report, self._reported_at = None, -math.inf


def count(executors: Sequence[SimulatedExecutor]) -> Counts:
    """Summarize the executors' state."""
    now = time.monotonic()
    return Counts(
        joined=sum(one.deadline < math.inf for one in executors),
        refused=sum(one.is_refused for one in executors),
        lost=sum(one.has_lapsed or now > one.deadline for one in executors),
        shards=sum(len(one.epochs) for one in executors),
    )


@contextlib.asynccontextmanager
async def simulate(group: Group) -> AsyncIterator[list[SimulatedExecutor]]:
    """Run the group's executors until the context exits."""
    executors = [SimulatedExecutor(group, number) for number in range(group.executors)]
    with contextlib.ExitStack() as stack:
        for executor in executors:
            executor.start()
            stack.callback(executor.crash)
        yield executors


async def _serve(group: Group) -> None:
    async with simulate(group) as executors:
        gc.freeze()
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(count(executors)).decode(), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Group)))
