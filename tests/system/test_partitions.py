"""Real nodes under network partitions and delays. Clients can always reach every node.

Background clients keep overwriting three registers, which are replicated values.
`registers.attempts` records every write. A consistency error is a lost write, or a rejected write
that took effect. `DEFINITE_REFUSALS` holds the error reasons that guarantee that a write was not
applied. A `ManualExecutor` sends a heartbeat only when the test says so, to the node that the test
chooses.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest

from tests.rig.elections import election_conflicts
from tests.rig.processes import Processes
from tests.rig.registers import DEFINITE_REFUSALS, Attempt, Registers
from tests.system.heartbeats import ManualExecutor
from tests.system.network import Network, NodesInNetwork, needs_network_namespaces
from tests.waiting import until

pytestmark = needs_network_namespaces

STEP_DOWN_S = 0.45
"""A leader steps down this long after its last follower response: `fallback_timeout_s`."""
SLACK_S = 0.4
"""Allowance for timers firing late on a busy machine."""
ELECTION_MAX_S = 3.0
"""The election timeout is 0.5 to 1.0 s, and a split vote adds a round."""
RECOVERY_S = 30.0


@contextlib.asynccontextmanager
async def partitionable_cluster(
    folder, *, can_delay=False
) -> AsyncIterator[tuple[NodesInNetwork, Network, Registers]]:
    """Run three nodes in Linux network namespaces, with clients writing through each.

    On exit, check the logs for a term with two leaders.
    """
    async with Processes(folder) as processes:
        network = Network(processes, ("n1", "n2", "n3"), can_delay=can_delay)
        try:
            await network.open()
            async with (
                NodesInNetwork(folder, processes, network) as nodes,
                Registers(nodes, count=3) as registers,
            ):
                yield nodes, network, registers
        finally:
            await network.close()
    assert election_conflicts(folder, network.names) == []


async def assert_recovers_without_lost_writes(nodes: NodesInNetwork, registers: Registers):
    await nodes.wait_until_ready(nodes.names, RECOVERY_S)
    assert await registers.find_consistency_errors() == []
    await registers.stop()
    await until(nodes.replicas_are_equal, RECOVERY_S)


def writes_acknowledged_since(registers: Registers, since: float) -> list[Attempt]:
    return [
        attempt
        for attempt in registers.attempts
        if attempt.is_acknowledged and attempt.began_at > since
    ]


class TimedHeartbeat(NamedTuple):
    """A heartbeat's HTTP status, and its start and end in seconds since the partition."""

    status: int
    sent_s: float
    ended_s: float


async def test_partitioned_leader_acknowledges_nothing_and_the_majority_continues(tmp_path):
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        executor = ManualExecutor(nodes)
        await executor.join()
        leader, others = await nodes.leader_and_followers()
        term = await nodes.term_of(leader)

        # Isolate the leader, and send it heartbeats and writes for three seconds.
        network.partition(leader, *others)
        partitioned_at = time.monotonic()
        heartbeats = []
        while time.monotonic() - partitioned_at < 3.0:
            sent_s = time.monotonic() - partitioned_at
            result = await executor.send_heartbeat(leader)
            ended_s = time.monotonic() - partitioned_at
            heartbeats.append(TimedHeartbeat(result.status, sent_s, ended_s))
            await registers.write(register_index=0, node=leader)
            await asyncio.sleep(0.02)

        assert {heartbeat.status for heartbeat in heartbeats} == {503}
        # The first request waits for the leader to step down. Later ones fail immediately.
        stepped_down_s = STEP_DOWN_S + SLACK_S
        assert heartbeats[0].ended_s < stepped_down_s
        late = [heartbeat for heartbeat in heartbeats if heartbeat.sent_s > stepped_down_s]
        assert max(heartbeat.ended_s - heartbeat.sent_s for heartbeat in late) < SLACK_S
        # It acknowledged no write. Once it had stepped down, it rejected each one definitely.
        acknowledged = writes_acknowledged_since(registers, partitioned_at)
        assert leader not in {write.node for write in acknowledged}
        rejected = [
            attempt
            for attempt in registers.attempts
            if attempt.node == leader and attempt.began_at > partitioned_at + stepped_down_s
        ]
        assert rejected
        assert {attempt.status for attempt in rejected} == {503}
        assert all(attempt.reason in DEFINITE_REFUSALS for attempt in rejected)

        # Meanwhile the other two nodes elected a leader and acknowledged writes.
        first_write = await registers.wait_for_write_begun_after(partitioned_at, ELECTION_MAX_S)
        assert first_write.node in others
        assert first_write.ended_at - partitioned_at < ELECTION_MAX_S

        network.heal()
        await assert_recovers_without_lost_writes(nodes, registers)
        # One election, and at most one split vote.
        assert await nodes.term_of(leader) - term <= 2


async def observe_leaders(nodes: NodesInNetwork, registers: Registers, seconds):
    """Check twice a second that writes succeed, and return the sequence of leaders."""
    leaders = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        began_at = time.monotonic()
        await registers.wait_for_write_begun_after(began_at, ELECTION_MAX_S)
        for name in nodes.names:
            view = await nodes.cluster_view(name)
            is_leader = view is not None and view.role_of(name) == "leader"
            if is_leader and (not leaders or leaders[-1] != name):
                leaders.append(name)
        await asyncio.sleep(0.5)
    return leaders


@pytest.mark.parametrize(
    ("direction", "seconds"),
    [
        ("both ways", 4.0),
        pytest.param("to the follower", 20.0, marks=pytest.mark.slow),
        pytest.param("to the leader", 20.0, marks=pytest.mark.slow),
        pytest.param("both ways", 30.0, marks=pytest.mark.slow),
    ],
)
async def test_partition_between_leader_and_one_follower_costs_at_most_one_election(
    tmp_path, direction, seconds
):
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        leader, (follower, _) = await nodes.leader_and_followers()
        term = await nodes.term_of(leader)
        match direction:
            case "both ways":
                network.partition(leader, follower)
            case "to the follower":
                network.partition_one_way(leader, follower)
            case "to the leader":
                network.partition_one_way(follower, leader)
        leaders = await observe_leaders(nodes, registers, seconds)
        assert len(leaders) <= 2  # the first leader and at most one successor
        network.heal()
        leaders_after_healing = await observe_leaders(nodes, registers, seconds=3.0)
        assert leaders_after_healing == leaders[-1:]  # healing causes no election
        await assert_recovers_without_lost_writes(nodes, registers)
        # One election, and at most one split vote.
        assert await nodes.term_of(leaders[-1]) - term <= 2


@pytest.mark.slow
async def test_flapping_follower_causes_no_leader_change(tmp_path):
    rng = random.Random(1)
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        leader, (flapping, other) = await nodes.leader_and_followers()
        term = await nodes.term_of(leader)
        for _ in range(12):
            network.partition(flapping, leader, other)
            await asyncio.sleep(rng.uniform(0.1, 1.6))  # the range spans all timeouts
            network.heal()
            await asyncio.sleep(rng.uniform(0.05, 0.5))
            assert await nodes.wait_for_leader() == leader
        await assert_recovers_without_lost_writes(nodes, registers)
        assert await nodes.term_of(leader) == term
        gap_s = longest_gap_s(registers, through={leader, other})
        assert gap_s < 1.0, "the majority was held up"


def longest_gap_s(registers, through):
    """Return the longest time between two writes acknowledged by the nodes in `through`."""
    times = sorted(
        attempt.ended_at
        for attempt in registers.attempts
        if attempt.is_acknowledged and attempt.node in through
    )
    return max((later - earlier for earlier, later in itertools.pairwise(times)))


async def test_slow_lossy_network_allows_progress_and_loses_no_write(tmp_path):
    async with partitionable_cluster(tmp_path, can_delay=True) as (nodes, network, registers):
        started_at = time.monotonic()
        network.add_delay_and_loss(delay_s=0.05, jitter_s=0.05, loss=0.05)
        await asyncio.sleep(4.0)
        network.remove_delay_and_loss()
        acknowledged = writes_acknowledged_since(registers, started_at)
        assert len(acknowledged) > 10  # writes kept succeeding while the network was slow
        await assert_recovers_without_lost_writes(nodes, registers)


@pytest.mark.slow
async def test_cluster_recovers_from_a_very_slow_network_without_data_loss(tmp_path):
    async with partitionable_cluster(tmp_path, can_delay=True) as (nodes, network, registers):
        started_at = time.monotonic()
        network.add_delay_and_loss(delay_s=0.2, jitter_s=0.2, loss=0.05)
        await asyncio.sleep(30.0)
        await until(lambda: writes_acknowledged_since(registers, started_at), within_s=90)
        network.remove_delay_and_loss()
        await assert_recovers_without_lost_writes(nodes, registers)
