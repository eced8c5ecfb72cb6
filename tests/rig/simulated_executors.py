"""Executors that send the same requests as the client library (the kit) but run no shards.

10,000 executors built on the kit need about ten cores; these share one. They join, renew their
leases, report constant loads and poll for assignments, with the kit's schedules and retry delays
under the namespace's policy. They never acknowledge a release, nor rejoin after an expiry.

Use `simulate` in a running event loop, or run this module as a process, with the
path of a `Group` in JSON. The process then answers each line on stdin with its `Counts`.

A heartbeat carries a *report* of shard loads only when the kit's `ReportSchedule` says that one is
due. `Client` is a minimal HTTP client, which returns the status `NO_RESPONSE` if a request fails.
"""

import asyncio
import contextlib
import gc
import math
import random
import sys
import time
from collections.abc import AsyncIterator, Sequence
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from shard_coordinator import calls
from shard_coordinator._support.retry import DEFAULT_LEASE_S, poll_wait_s
from shard_coordinator.connection import error_of
from shard_coordinator.errors import ShardCoordinatorError, TimedOut
from shard_coordinator.executor.assignments import PREFER, PollTiming
from shard_coordinator.executor.heartbeats import attempt_timeout_s, retry_delay_s
from shard_coordinator.executor.report_schedule import NEARLY_FULL_RATIO, Report, ReportSchedule
from shard_coordinator.protocol import AssignmentsAnswer, HeartbeatAnswer, decoded
from shard_coordinator.transport import Response
from tests.rig.raw_http import NO_RESPONSE, Client

NEVER: Final = sys.float_info.max
"""Later than any time. JSON has no infinity."""


class Group(msgspec.Struct, frozen=True):
    """The settings of the executors of one namespace."""

    urls: list[str]
    namespace: str
    executors: int
    source: str = "127.0.0.1"
    """The first executor's loopback address. Each has its own, as it would in production."""
    shard_load: float = 0.005123456789012345
    """The load of every shard. Each executor has a capacity of 1."""
    join_s: float = 4.0
    """Joins are spread over this time, and with them the heartbeats."""
    prefix: str = "executor"
    """The start of each name. Groups that share a namespace need different ones."""
    heartbeat_urls: list[str] = []
    """If set, heartbeats go only to these nodes, as if the leader's address were unreachable."""


class Counts(msgspec.Struct):
    """The state of a group of executors."""

    joined: int = 0
    refused: int = 0
    """Executors that were told that the cluster is full, and have not joined since."""
    lost: int = 0
    """Executors whose lease has ever run out."""
    shards: int = 0
    renewed_at: float = NEVER
    """The monotonic time of the oldest renewal among the leases that are still valid."""


class SimulatedExecutor:
    """One executor, with one connection for heartbeats and one for long polls."""

    def __init__(self, group: Group, number: int) -> None:
        self.name = f"{group.prefix}-{number}"
        self.epochs: dict[str, int] = {}
        """The epoch of each assigned shard."""
        self.deadline = math.inf
        """When the lease ends; infinite until the executor has joined."""
        self.renewed_at = NEVER
        self.is_refused = False
        self.has_lapsed = False
        self._group = group
        self._path = f"/v1/namespaces/{group.namespace}/executors/{self.name}"
        self._rng = random.Random(self._path)
        source = str(IPv4Address(group.source) + number)
        self._heartbeats = Client(
            group.heartbeat_urls or group.urls,
            self._rng,
            source=source,
            follows_leader=not group.heartbeat_urls,
        )
        self._polls = Client(group.urls, self._rng, source=source)
        self._tasks: list[asyncio.Task[None]] = []
        self._joined = asyncio.Event()
        self._sequence = 0
        self._report: msgspec.Raw | None = None
        """The encoded shard loads, cached until the assignments change."""
        self._renewal = HeartbeatAnswer(DEFAULT_LEASE_S, 2.0, cursor="")
        self._error = ShardCoordinatorError("no heartbeat has failed")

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
        timeout_s = attempt_timeout_s(self._renewal.lease_ttl_s, self._renewal.heartbeat_interval_s)
        status, content = await self._heartbeats.request(
            "POST", f"{self._path}/heartbeat", body, timeout_s=timeout_s
        )
        self.has_lapsed |= time.monotonic() > self.deadline
        if status != 200:
            # A timeout, as opposed to a connection that failed early.
            is_late = status == NO_RESPONSE and time.monotonic() > sent_at + 0.99 * timeout_s
            self._error = (
                TimedOut("no response") if is_late else error_of(Response(status, body=content))
            )
            self.is_refused |= self._error.reason == "cluster_full"
            return None
        renewal = self._renewal = decoded(content, HeartbeatAnswer)
        # Like the kit, end the lease 1 % early to allow for clock drift.
        self.deadline, self.is_refused = sent_at + 0.99 * renewal.lease_ttl_s, False
        self.renewed_at = sent_at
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
        if self._joined.is_set():
            fields["lease_ttl_s"] = self._renewal.lease_ttl_s
        if has_report:
            if self._report is None:
                load = self._group.shard_load
                shards = {key: {"epoch": epoch, "load": load} for key, epoch in self.epochs.items()}
                self._report = msgspec.Raw(msgspec.json.encode(shards))
            fields["shards"] = self._report
        return msgspec.json.encode(fields)

    async def _renew(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, self._group.join_s))
        schedule, failures = ReportSchedule(), 0
        while True:
            sent_at, report = time.monotonic(), self._summarize_report()
            has_report = schedule.is_due(report, sent_at, self._renewal.heartbeat_interval_s)
            renewal = await self.heartbeat(has_report=has_report)
            schedule.set_interval(0.0 if renewal is None else renewal.report_interval_s)
            interval_s = self._renewal.heartbeat_interval_s
            if renewal is None:
                failures += 1
                await asyncio.sleep(
                    retry_delay_s(
                        self._error,
                        failures,
                        interval_s,
                        self._rng,
                        has_joined=self._joined.is_set(),
                    )
                )
                continue
            failures = 0
            if has_report:
                schedule.record_sent(report, sent_at)
            # A report interval of 0 asks for a load report. If none was sent, send one at once.
            if has_report or renewal.report_interval_s:
                pause_s = interval_s * self._rng.uniform(0.9, 1.0)
                await asyncio.sleep(sent_at + pause_s - time.monotonic())

    def _summarize_report(self) -> Report:
        count = len(self.epochs)
        load = count * self._group.shard_load
        return Report(self.epochs.copy(), {}, (), count, load, load >= NEARLY_FULL_RATIO)

    async def _poll(self) -> None:
        await self._joined.wait()
        cursor: str | None = None
        failures = 0
        while True:
            renewal = self._renewal
            timing = PollTiming.of(renewal.lease_ttl_s, renewal.release_timeout_s or 0.0)
            wait_s = 0.0 if cursor is None else poll_wait_s(timing.wait_s, self._rng)
            # The name also serves as the incarnation id.
            call = calls.assignments(
                self._group.namespace, self.name, self.name, after=cursor, wait_s=wait_s
            )
            status, content = await self._polls.request(
                "GET",
                call.target,
                timeout_s=wait_s + timing.slack_s,
                headers=f"Prefer: {PREFER}\r\n",
            )
            failures = 0 if status in {200, 304} else failures + 1
            if status == 200:
                response = decoded(content, AssignmentsAnswer)
                self._apply(response)
                cursor = response.cursor
            elif failures:
                error = error_of(Response(status, body=content))
                await asyncio.sleep(timing.retry_s(error, failures, self._rng))

    def _apply(self, response: AssignmentsAnswer) -> None:
        if response.removed is None:  # a full list of assignments, and not only the changes
            self.epochs.clear()
        for key in response.removed or ():
            self.epochs.pop(key, None)
        self.epochs.update((one.key, one.epoch) for one in response.assignments)
        self._report = None


def count(executors: Sequence[SimulatedExecutor]) -> Counts:
    """Summarize the executors' state."""
    now = time.monotonic()
    return Counts(
        joined=sum(one.deadline < math.inf for one in executors),
        refused=sum(one.is_refused for one in executors),
        lost=sum(one.has_lapsed or now > one.deadline for one in executors),
        shards=sum(len(one.epochs) for one in executors),
        renewed_at=min((one.renewed_at for one in executors if now < one.deadline), default=NEVER),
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
        gc.set_threshold(100_000)  # avoid collection pauses that a lone executor would not have
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(count(executors)).decode(), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Group)))
