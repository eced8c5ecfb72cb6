"""Heartbeats report capacity and unfinished starts, and an outdated response renews no lease.

The field `starting` lists the shards whose start is queued or running.

The tests run a real node on virtual time, with a lease of 10 s. `on_lease` is called with each new
lease state.
"""

import asyncio
import json
from dataclasses import replace
from typing import NamedTuple

import pytest

from coordinator.core.tracking.intake import record_heartbeat
from shard_coordinator import LeaseState, LoadRecorder
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import Cursor
from shard_coordinator.wire.traffic import Traffic
from tests.client.callback_log import noop

REPORTS = {"starting", "traffic", "job_ages"}


@pytest.fixture
def heartbeats(monkeypatch):
    """The heartbeats that the leader has recorded."""
    received = []

    def recording(namespace, soft, heartbeat):
        received.append(heartbeat)
        return record_heartbeat(namespace, soft, heartbeat)

    monkeypatch.setattr("coordinator.leader.heartbeats.record_heartbeat", recording)
    return received


async def slow_start(_shard):
    await asyncio.sleep(100)


class RecordedResponse(NamedTuple):
    status: int
    at: float


class DowngradableTransport:
    """While `is_old_node` is set, makes the node treat heartbeats as an older release does.

    It renames the newer fields, so that the node rejects them as unknown.
    """

    def __init__(self, cluster):
        self.inner, self.now = cluster.transport(), cluster.now
        self.close = self.inner.close
        self.is_old_node = False
        self.old_node_responses = []

    async def request(self, method, url, *, body, **options):
        if not (self.is_old_node and url.endswith("/heartbeat")):
            return await self.inner.request(method, url, body=body, **options)
        heartbeat = json.loads(body)
        for name in heartbeat.keys() & REPORTS:
            heartbeat[f"unknown_{name}"] = heartbeat.pop(name)
        body = json.dumps(heartbeat).encode()
        response = await self.inner.request(method, url, body=body, **options)
        self.old_node_responses.append(RecordedResponse(response.status, at=self.now()))
        fields = json.loads(response.body)
        fields = {name: value for name, value in fields.items() if not name.startswith("accepts_")}
        return replace(response, body=json.dumps(fields).encode())


@pytest.mark.parametrize(
    ("options", "is_declared", "capacity"),
    [
        ({}, False, 1.0),  # an undeclared capacity counts as 1
        ({"capacity": 1.0}, True, 1.0),
        ({"recorder": LoadRecorder()}, True, 1.0),  # it measures CPU, and implies one core
        ({"recorder": LoadRecorder(), "capacity": 4}, True, 4.0),
    ],
)
async def test_capacity_is_declared_by_argument_or_recorder(
    heartbeats, options, is_declared, capacity
):
    async with (
        LocalCluster() as cluster,
        cluster.executor("e", on_start=noop, on_stop=noop, **options),
    ):
        await asyncio.sleep(5)
    assert {heartbeat.declares_capacity for heartbeat in heartbeats} == {is_declared}
    assert {heartbeat.profile.capacity for heartbeat in heartbeats} == {capacity}


async def test_queued_and_unfinished_starts_are_reported(heartbeats):
    async with (
        LocalCluster(shard_count=2) as cluster,
        cluster.executor(
            "e", on_start=slow_start, on_stop=noop, max_concurrent_callbacks=1
        ) as executor,
    ):
        # The two starts take 100 s each, the second from 10 s on. Check at 5, 105 and 205 s.
        for count, wait_s in ((2, 5), (1, 100), (0, 100)):
            await asyncio.sleep(wait_s)
            assert len(heartbeats[-1].starting) == count
            assert set(heartbeats[-1].starting) == {"0", "1"} - executor.running().keys()


async def test_a_heartbeat_that_an_older_leader_rejects_is_retried_at_once_without_starting(
    heartbeats,
):
    states = []
    async with LocalCluster(shard_count=1) as cluster:
        transport = DowngradableTransport(cluster)
        async with cluster.executor(
            "e", on_start=slow_start, on_stop=noop, transport=transport, on_lease=states.append
        ) as executor:
            await asyncio.sleep(30)
            # An older leader takes over.
            transport.is_old_node = True
            await asyncio.sleep(30)
            rejected, accepted, *_ = transport.old_node_responses
            assert (400 <= rejected.status < 500, accepted.status) == (True, 200)
            assert accepted.at == pytest.approx(rejected.at, abs=0.05)
            # A current leader is back, so heartbeats list the unfinished start again.
            transport.is_old_node = False
            await asyncio.sleep(10)
            assert set(heartbeats[-1].starting) == {"0"}
            # The start of 100 s ends, and the lease was never interrupted.
            await asyncio.sleep(60)
            assert list(executor.running()) == ["0"]
            assert states == [LeaseState.CONNECTED]


async def test_a_renewal_that_is_older_than_the_executors_assignments_is_ignored(monkeypatch):
    """Such a lease would cover assignments that its leader does not know."""
    states = []
    async with LocalCluster(shard_count=1) as cluster:
        transport = cluster.transport()
        request = transport.request

        async def respond_to_heartbeats_at_revision_1(method, url, **options):
            response = await request(method, url, **options)
            if not url.endswith("/heartbeat"):
                return response
            fields = json.loads(response.body)
            fields["cursor"] = f"{Cursor.parse(fields['cursor']).cluster_id}:1"
            return replace(response, body=json.dumps(fields).encode())

        async with cluster.executor(
            "e", on_start=noop, on_stop=noop, transport=transport, on_lease=states.append
        ):
            await asyncio.sleep(30)
            monkeypatch.setattr(transport, "request", respond_to_heartbeats_at_revision_1)
            await asyncio.sleep(11)  # longer than the lease
            assert LeaseState.LOST in states


def failing_traffic():
    raise RuntimeError("a bug in the callback")


@pytest.mark.parametrize(
    ("traffic", "is_old_node"),
    [
        (failing_traffic, False),
        (lambda: Traffic(wait_s=-1.0), False),
        (lambda: Traffic(local=1), True),
    ],
    ids=["raises", "invalid", "older_leader"],
)
async def test_traffic_that_cannot_be_sent_does_not_cost_the_lease(traffic, is_old_node, caplog):
    states = []
    async with LocalCluster() as cluster:
        transport = DowngradableTransport(cluster)
        options = {"transport": transport, "on_lease": states.append, "traffic": traffic}
        async with cluster.executor("e", on_start=noop, on_stop=noop, **options):
            await asyncio.sleep(5)
            transport.is_old_node = is_old_node
            await asyncio.sleep(30)
            assert states == [LeaseState.CONNECTED]
    assert caplog.text.count("reports_rejected") == (traffic is not failing_traffic)


@pytest.mark.heavy
@pytest.mark.parametrize("place", ["start", "task", "stop", "keys", "store"])
async def test_no_request_has_the_credentials_in_an_error(place):
    text, bodies = "cannot reach postgres://app:MADEUP@db/app", []

    def fail_in(here):
        if here == place:
            raise ConnectionError(text)

    async def read_keys():
        if len(bodies) > 5:
            fail_in("keys")
        return ["a"]

    class RecordingTransport(DowngradableTransport):
        async def request(self, method, url, *, body, **options):
            bodies.append(body or b"")
            return await super().request(method, url, body=body, **options)

    async def task(_shard):
        fail_in("task")

    async def start_and_stop(_shard):
        fail_in("start")
        yield
        fail_in("stop")

    traffic = Traffic(store_error=text if place == "store" else "")
    async with LocalCluster() as cluster:
        transport = RecordingTransport(cluster)
        executor = cluster.executor(
            "e",
            on_start=None,
            on_stop=None,
            transport=transport,
            keys=read_keys,
            traffic=lambda: traffic,
        )
        if place == "task":
            executor.task(task)
        else:
            executor.shard(start_and_stop)
        async with executor:
            await asyncio.sleep(60)
    assert b"postgres://***@db/app" in b"".join(bodies)
    assert b"MADEUP" not in b"".join(bodies)
