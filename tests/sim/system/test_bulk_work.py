"""A node's own bulk work costs no executor its lease.

Work in the simulation normally takes no time. Here each heartbeat takes the leader so long that
heartbeats use half of its time, as when 1,000 executors each report 1,000 loads. *Bulk work* stands
for a routing table, a snapshot, a digest or a plan: a task that does one slice per loop iteration.
An executor that lost its lease would start its shards again, so the tests count the starts.
"""

import asyncio

import pytest

from coordinator.leader.heartbeats import Heartbeats
from tests.sim.system.config import BOOT_S
from tests.sim.system.scripted import scripted_scenario

pytestmark = pytest.mark.long

EXECUTORS, LEASE_S, HEARTBEAT_S = 40, 10.0, 0.025
BEGINS_S = BOOT_S + 1.5 * LEASE_S
"""When every shard runs, and the bulk work begins."""


def spend(seconds):
    asyncio.get_running_loop()._process.spend(seconds)


async def bulk_work(slice_s, slices):
    for _ in range(slices):
        spend(slice_s)
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("workers", "slice_s", "slices", "is_relayed"),
    [
        pytest.param("leader", 0.06, 250, False, id="slices on the leader"),
        pytest.param("all", 0.06, 250, True, id="slices on all nodes, relayed heartbeats"),
        pytest.param("leader", 4.0, 1, False, id="one stall of the leader"),
        pytest.param("followers", 4.0, 1, True, id="one stall of the relaying followers"),
    ],
)
def test_bulk_work_costs_no_lease(monkeypatch, workers, slice_s, slices, is_relayed):
    scenario = scripted_scenario(
        [], executors=EXECUTORS, shards=EXECUTORS, lease_s=LEASE_S, faults_s=BEGINS_S + 2 * LEASE_S
    )
    starts_before, tasks, try_heartbeat = [], [], Heartbeats.try_heartbeat

    def try_heartbeat_slowly(*arguments):
        if starts_before:
            spend(HEARTBEAT_S)
        return try_heartbeat(*arguments)

    def begin(node):
        is_leader = node.leader.is_leading
        if is_leader:
            starts_before.append(scenario.checker.starts)
        if is_leader and is_relayed:
            node._listener._acceptor.close()
            for slot in list(node._listener._slots):
                slot.abort()
        if workers in {"all", "leader" if is_leader else "followers"}:
            tasks.append(asyncio.create_task(bulk_work(slice_s, slices)))

    monkeypatch.setattr(Heartbeats, "try_heartbeat", try_heartbeat_slowly)
    for host in scenario.nodes.values():
        scenario.world.call_at(BEGINS_S, host.submit, begin)
    outcome = scenario.run()
    assert outcome.violation is None
    assert starts_before == [EXECUTORS] == [outcome.starts]
