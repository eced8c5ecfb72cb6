"""What the leader learns from the kit about starts and capacity."""

import asyncio
import json
import re
from dataclasses import replace

import pytest

from coordinator.core.tracking.soft_state import SoftState
from shard_coordinator import LeaseState, LoadRecorder
from shard_coordinator.testing import LocalCluster
from tests.client.fleet import noop
from tests.compat.release import read_fixture

RELEASED = read_fixture("openapi.json")["components"]["schemas"]


@pytest.fixture
def heartbeats(monkeypatch):
    """The heartbeats that the leader has recorded."""
    received, record_heartbeat = [], SoftState.record_heartbeat

    def recording(self, namespace, heartbeat):
        received.append(heartbeat)
        return record_heartbeat(self, namespace, heartbeat)

    monkeypatch.setattr(SoftState, "record_heartbeat", recording)
    return received


async def slow_start(_shard):
    await asyncio.sleep(100)


class Downgradable:
    """A transport that can limit the node to the released heartbeat schemas."""

    def __init__(self, cluster):
        self.inner, self.now = cluster.transport(), cluster.now
        self.close = self.inner.close
        self.is_released = False
        self.responses = []

    async def request(self, method, url, *, body, **options):
        if not (self.is_released and url.endswith("/heartbeat")):
            return await self.inner.request(method, url, body=body, **options)
        released_fields = RELEASED["HeartbeatRequest"]["properties"]
        sent = {
            k if k in released_fields else f"unknown_{k}": v for k, v in json.loads(body).items()
        }
        response = await self.inner.request(method, url, body=json.dumps(sent).encode(), **options)
        self.responses.append((response.status, self.now()))
        fields = json.loads(response.body)
        fields.pop("accepts_starting", None)
        return replace(response, body=json.dumps(fields).encode())


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (False, 1.0)),
        ({"capacity": 1.0}, (True, 1.0)),
        ({"recorder": LoadRecorder()}, (True, 1.0)),
        ({"recorder": LoadRecorder(), "capacity": 4}, (True, 4.0)),
    ],
)
async def test_capacity_is_declared_by_argument_or_recorder(heartbeats, options, expected):
    async with (
        LocalCluster() as cluster,
        cluster.executor("e", on_start=noop, on_stop=noop, **options),
    ):
        await asyncio.sleep(5)
    assert {
        (heartbeat.declares_capacity, heartbeat.profile.capacity) for heartbeat in heartbeats
    } == {expected}


async def test_queued_and_unfinished_starts_are_reported(heartbeats):
    async with (
        LocalCluster(shard_count=2) as cluster,
        cluster.executor(
            "e", on_start=slow_start, on_stop=noop, max_concurrent_callbacks=1
        ) as executor,
    ):
        for count in (2, 1, 0):
            await asyncio.sleep(80)
            assert len(heartbeats[-1].starting) == count
            assert set(heartbeats[-1].starting) == {"0", "1"} - executor.running().keys()


async def test_an_older_leader_costs_one_immediate_retry(heartbeats):
    states = []
    async with LocalCluster(shard_count=1) as cluster:
        node = Downgradable(cluster)
        async with cluster.executor(
            "e", on_start=slow_start, on_stop=noop, transport=node, on_lease=states.append
        ) as executor:
            await asyncio.sleep(30)
            node.is_released = True
            await asyncio.sleep(30)
            rejected, *accepted = node.responses
            assert 400 <= rejected[0] < 500
            assert {status for status, _ in accepted} == {200}
            assert accepted[0][1] == pytest.approx(rejected[1], abs=0.05)
            node.is_released = False
            await asyncio.sleep(10)
            assert set(heartbeats[-1].starting) == {"0"}
            await asyncio.sleep(60)
            assert list(executor.running()) == ["0"]
            assert states == [LeaseState.CONNECTED]


async def test_a_leader_that_is_behind_the_assignments_renews_no_lease():
    async with (
        LocalCluster(shard_count=1) as cluster,
        cluster.executor(
            "e",
            on_start=noop,
            on_stop=noop,
            transport=(node := Downgradable(cluster)),
            on_lease=(states := []).append,
        ),
    ):
        await asyncio.sleep(30)
        request = node.request

        async def from_old_state(method, url, **options):
            response = await request(method, url, **options)
            if not url.endswith("/heartbeat"):
                return response
            return replace(
                response, body=re.sub(rb'("cursor":"[^:]+):\d+', rb"\1:1", response.body)
            )

        node.request = from_old_state
        await asyncio.sleep(11)
        assert LeaseState.LOST in states
