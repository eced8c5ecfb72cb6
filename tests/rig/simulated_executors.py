"""Executors that send the same requests as the client library (the kit) but run no shards.

The benchmarks use them to put the load of a large fleet on real nodes. A *group* is a number of
such executors with the same settings.

10,000 executors built on the kit need about ten cores; these share one. They join, renew their
leases, report constant loads and poll for assignments. Their timeouts, retry delays and load report
schedule come from the kit's own functions. They never acknowledge a handoff, and never rejoin after
a lease expires.

Use `running_simulated_group` in an event loop, or run this module as a process with the path of a
`SimulatedGroup` in JSON. That process prints its `ExecutorCounts` for each line on stdin.
"""

import asyncio
import contextlib
import functools
import gc
import math
import random
import ssl
import sys
import time
from collections.abc import AsyncIterator, Sequence
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from shard_coordinator.errors import ShardCoordinatorError, TimedOut
from shard_coordinator.executor.loads.report_schedule import (
    NEARLY_FULL_RATIO,
    Report,
    ReportSchedule,
)
from shard_coordinator.executor.session.assignments import PREFER, PollTiming
from shard_coordinator.executor.session.heartbeats import attempt_timeout_s, retry_delay_s
from shard_coordinator.network import calls
from shard_coordinator.network.connection import error_of
from shard_coordinator.network.endpoints import Endpoints
from shard_coordinator.network.retry import DEFAULT_LEASE_S, poll_wait_s
from shard_coordinator.network.transport import Response
from shard_coordinator.wire.protocol import AssignmentsAnswer, HeartbeatAnswer, decoded
from tests.rig.raw_http import NO_RESPONSE, RawHttpClient

NEVER: Final = sys.float_info.max
"""Later than any time. JSON has no infinity."""
USABLE_LEASE_FRACTION: Final = 0.99
"""Like the kit, an executor ends its lease 1 % early to allow for clock drift."""


class SimulatedGroup(msgspec.Struct, frozen=True):
    """The settings of the executors of one namespace."""

    urls: list[str]
    namespace: str
    executor_count: int
    first_address: str = "127.0.0.1"
    """The first executor's loopback address. Each has its own, as it would in production."""
    shard_load: float = 0.005123456789012345
    """The load of every shard, with full precision like a measured one. Capacities are 1."""
    join_spread_s: float = 4.0
    """Joins are spread over this time, and with them the heartbeats."""
    name_prefix: str = "executor"
    """The start of each name. Groups that share a namespace need different ones."""
    heartbeat_urls: list[str] = []
    """If set, heartbeats go only to these nodes, as if the leader's address were unreachable."""
    ca_file: str = ""
    token: str = ""


@functools.cache
def _tls(ca_file: str) -> ssl.SSLContext | None:
    return ssl.create_default_context(cafile=ca_file) if ca_file else None


class ExecutorCounts(msgspec.Struct):
    """The state of a group of executors."""

    joined: int = 0
    refused: int = 0
    """Executors that were refused because the cluster is full, and have not joined since."""
    lost_lease: int = 0
    """Executors whose lease has ever run out."""
    shards_owned: int = 0
    stops: int = 0
    """How often real executors have stopped a shard, for a move or a lost lease."""
    oldest_renewal_at: float = NEVER
    """The monotonic time of the oldest renewal among the leases that are still valid."""


class SimulatedExecutor:
    """One executor, with a connection to each node for heartbeats, and one for long polls."""

    def __init__(self, group: SimulatedGroup, number: int) -> None:
        self.name = f"{group.name_prefix}-{number}"
        self.epoch_by_shard: dict[str, int] = {}
        """Has one entry for each shard that this executor owns."""
        self.lease_ends_at = math.inf
        """When the lease ends; infinite until the executor has joined."""
        self.renewed_at = NEVER
        """When the last successful heartbeat was sent."""
        self.is_refused = False
        """Whether it was refused because the cluster is full, and has not joined since."""
        self.has_lost_lease = False
        self._group = group
        self._path = f"/v1/namespaces/{group.namespace}/executors/{self.name}"
        self._rng = random.Random(self._path)
        self._make_client = functools.partial(
            RawHttpClient,
            rng=self._rng,
            local_address=str(IPv4Address(group.first_address) + number),
            tls=_tls(group.ca_file),
            token=group.token,
        )
        self._heartbeat_client = self._make_client(
            group.heartbeat_urls or group.urls, follows_leader=not group.heartbeat_urls
        )
        self._poll_client = self._make_client(group.urls)
        self._tasks: list[asyncio.Task[None]] = []
        self._probes: set[asyncio.Task[None]] = set()
        self._endpoints = Endpoints(group.urls, self._rng)  # schedules the probes
        self._endpoints.observe_members([] if group.heartbeat_urls else group.urls)
        self._joined = asyncio.Event()
        self._sequence = 0
        self._encoded_loads: msgspec.Raw | None = None
        """The encoded shard loads, cached until the assignments change."""
        self._last_renewal = HeartbeatAnswer(
            lease_ttl_s=DEFAULT_LEASE_S, heartbeat_interval_s=2.0, cursor=""
        )
        """The latest heartbeat response; default timings until there is one."""
        self._last_error = ShardCoordinatorError("no heartbeat has failed")

    def start(self) -> None:
        """Start sending heartbeats and polling."""
        self._tasks = [
            asyncio.create_task(self._heartbeat_forever()),
            asyncio.create_task(self._poll_forever()),
        ]

    def crash(self) -> None:
        """Stop at once, without telling the coordinator. Re-raise any error of its tasks."""
        tasks, self._tasks = [*self._tasks, *self._probes], []
        self._heartbeat_client.close()
        self._poll_client.close()
        for task in tasks:
            was_running = task.cancel()
            if not was_running:
                task.result()  # raises the exception that ended it

    async def heartbeat(self, *, has_report: bool) -> HeartbeatAnswer | None:
        """Send a heartbeat, with shard loads if `has_report`. Return None if it failed."""
        self._sequence += 1
        sent_at, body = time.monotonic(), self._encode_heartbeat(has_report=has_report)
        timeout_s = attempt_timeout_s(
            self._last_renewal.lease_ttl_s, self._last_renewal.heartbeat_interval_s
        )
        status, content = await self._heartbeat_client.request(
            "POST", f"{self._path}/heartbeat", body, timeout_s=timeout_s
        )
        self.has_lost_lease |= time.monotonic() > self.lease_ends_at
        if status != 200:
            # `NO_RESPONSE` covers timeouts and failed connections, but the kit's retry delays
            # distinguish them. The 1 % allows for a timer that fires slightly early.
            has_timed_out = time.monotonic() > sent_at + 0.99 * timeout_s
            if status == NO_RESPONSE and has_timed_out:
                self._last_error = TimedOut("no response")
            else:
                self._last_error = error_of(Response(status, body=content))
            self.is_refused |= self._last_error.reason == "cluster_full"
            return None
        renewal = self._last_renewal = decoded(content, HeartbeatAnswer)
        self.lease_ends_at = sent_at + USABLE_LEASE_FRACTION * renewal.lease_ttl_s
        self.is_refused = False
        self.renewed_at = sent_at
        self._joined.set()
        return renewal

    def _profile(self) -> dict[str, object]:
        return {"host": f"host-{self.name}", "address": f"{self.name}:7933", "capacity": 1.0}

    def _encode_heartbeat(self, *, has_report: bool) -> bytes:
        fields: dict[str, object] = {
            "incarnation": self.name,
            "sequence": self._sequence,
            "joining": not self._joined.is_set(),
            **self._profile(),
            "process": {"cpu_cores": 0.5, "event_loop_lag_s": 0.001},
        }
        if self._joined.is_set():
            fields["lease_ttl_s"] = self._last_renewal.lease_ttl_s
        if has_report:
            if self._encoded_loads is None:
                load = self._group.shard_load
                shards = {
                    key: {"epoch": epoch, "load": load}
                    for key, epoch in self.epoch_by_shard.items()
                }
                self._encoded_loads = msgspec.Raw(msgspec.json.encode(shards))
            fields["shards"] = self._encoded_loads
        return msgspec.json.encode(fields)

    async def _heartbeat_forever(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, self._group.join_spread_s))
        schedule = ReportSchedule()  # decides which heartbeats carry the shards' loads
        failures = 0
        while True:
            sent_at, summary = time.monotonic(), self._load_summary()
            has_report = schedule.is_due(summary, sent_at, self._last_renewal.heartbeat_interval_s)
            renewal = await self.heartbeat(has_report=has_report)
            if renewal is None:
                failures += 1
                schedule.set_interval(0.0)  # the next heartbeat carries the loads
                await asyncio.sleep(self._retry_delay_s(failures))
                continue
            failures = 0
            self._keep_spares(renewal.heartbeat_interval_s)
            # The response says for how long loads may be left out. With 0, the leader needs them.
            schedule.set_interval(renewal.report_interval_s)
            if has_report:
                schedule.record_sent(summary, sent_at)
            elif not renewal.report_interval_s:
                continue  # send them at once
            pause_s = renewal.heartbeat_interval_s * self._rng.uniform(0.9, 1.0)
            await asyncio.sleep(sent_at + pause_s - time.monotonic())

    def _keep_spares(self, interval_s: float) -> None:
        leader, now = self._heartbeat_client.url, time.monotonic()
        if leader != self._endpoints.leader:
            self._endpoints.observe_leader(leader, now)
            self._endpoints.confirm(leader, now)
        for url in self._endpoints.begin_spare_probes(now, interval_s):
            probe = asyncio.create_task(self._probe(url))
            self._probes.add(probe)
            probe.add_done_callback(self._probes.discard)

    async def _probe(self, url: str) -> None:
        if await self._heartbeat_client.probe(url):
            self._endpoints.confirm(url, time.monotonic())
        else:
            self._endpoints.observe_lost_spare(url)

    def _retry_delay_s(self, failures: int) -> float:
        interval_s, has_joined = self._last_renewal.heartbeat_interval_s, self._joined.is_set()
        return retry_delay_s(
            self._last_error, failures, interval_s, self._rng, has_joined=has_joined
        )

    def _load_summary(self) -> Report:
        """Describe the shards to the schedule. A nearly full executor always sends its loads."""
        count = len(self.epoch_by_shard)
        load = count * self._group.shard_load
        return Report(
            epochs=self.epoch_by_shard.copy(),
            memory={},
            connected=(),  # the shards with open client connections
            measured=count,  # the number of shards with a load
            load=load,
            needs_attention=load >= NEARLY_FULL_RATIO,
        )

    async def _poll_forever(self) -> None:
        await self._joined.wait()
        cursor: str | None = None
        failures = 0
        while True:
            renewal = self._last_renewal
            # How long a poll may wait, and how soon it is retried, follows from the policy.
            timing = PollTiming.of(renewal.lease_ttl_s, renewal.release_timeout_s or 0.0)
            wait_s = 0.0 if cursor is None else poll_wait_s(timing.wait_s, self._rng)
            # The name also serves as the incarnation id.
            call = calls.assignments(
                self._group.namespace, self.name, self.name, after=cursor, wait_s=wait_s
            )
            status, content = await self._poll_client.request(
                "GET",
                call.target,
                timeout_s=wait_s + timing.slack_s,
                headers=f"Prefer: {PREFER}\r\n",  # like the kit, request only the changes
            )
            if status not in {200, 304}:  # 304: the assignments have not changed
                failures += 1
                error = error_of(Response(status, body=content))
                await asyncio.sleep(timing.retry_s(error, failures, self._rng))
                continue
            failures = 0
            if status == 200:
                response = decoded(content, AssignmentsAnswer)
                self._apply_assignments(response)
                cursor = response.cursor

    def _apply_assignments(self, response: AssignmentsAnswer) -> None:
        if response.removed is None:  # a full list of assignments, and not only the changes
            self.epoch_by_shard.clear()
        for key in response.removed or ():
            self.epoch_by_shard.pop(key, None)
        self.epoch_by_shard.update((shard.key, shard.epoch) for shard in response.assignments)
        self._encoded_loads = None


def count_executors(executors: Sequence[SimulatedExecutor]) -> ExecutorCounts:
    """Summarize the executors' state."""
    now = time.monotonic()
    with_valid_lease = [executor for executor in executors if now < executor.lease_ends_at]
    return ExecutorCounts(
        joined=sum(executor.lease_ends_at < math.inf for executor in executors),
        refused=sum(executor.is_refused for executor in executors),
        lost_lease=sum(
            executor.has_lost_lease or now > executor.lease_ends_at for executor in executors
        ),
        shards_owned=sum(len(executor.epoch_by_shard) for executor in executors),
        oldest_renewal_at=min(
            (executor.renewed_at for executor in with_valid_lease), default=NEVER
        ),
    )


@contextlib.asynccontextmanager
async def running_simulated_group(group: SimulatedGroup) -> AsyncIterator[list[SimulatedExecutor]]:
    """Run the group's executors until the context exits."""
    executors = [SimulatedExecutor(group, number) for number in range(group.executor_count)]
    with contextlib.ExitStack() as stack:
        for executor in executors:
            executor.start()
            stack.callback(executor.crash)
        yield executors


async def _serve(group: SimulatedGroup) -> None:
    async with running_simulated_group(group) as executors:
        gc.freeze()
        gc.set_threshold(100_000)  # avoid collection pauses that a lone executor would not have
        while await asyncio.to_thread(sys.stdin.readline):
            print(msgspec.json.encode(count_executors(executors)).decode(), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=SimulatedGroup)))
