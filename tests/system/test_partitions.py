"""Real nodes under network partitions and delays. Clients can always reach every node.

A register is a replicated value that a client keeps overwriting;
`registers.find_consistency_errors()` reads each back and lists lost writes, and rejected writes
that took effect. `registers.attempts` records every write, and `DEFINITE_REFUSALS` holds the error
reasons that guarantee that a write was not applied.

`registers.wait_for_write_begun_after(time, timeout)` waits for an acknowledged write that began
after that time. `HeartbeatSender` is an executor whose heartbeats the test sends to a node of its
choice. Every test ends by checking the logs for a term with two leaders.
"""

import asyncio
import contextlib
import itertools
import random
import time

import pytest

from tests.rig.elections import election_conflicts
from tests.rig.processes import Processes
from tests.rig.registers import DEFINITE_REFUSALS, Registers
from tests.system.cluster import HeartbeatSender, replicas_are_equal, term_of
from tests.system.namespaces import NamespacedNodes, Network, unavailable_reason
from tests.waiting import until

pytestmark = [
    pytest.mark.skipif(unavailable_reason() is not None, reason=unavailable_reason() or ""),
    pytest.mark.timeout(120),
]

STEP_DOWN_S = 0.45
"""A leader steps down this long after its last follower response: `fallback_timeout_s`."""
SLACK_S = 0.4
"""Allowance for timers firing late on a busy machine."""
ELECTED_S = 3.0
"""The election timeout is 0.5 to 1.0 s, and a split vote adds a round."""
RECOVERY_S = 30.0


@contextlib.asynccontextmanager
async def partitionable_cluster(folder, *, is_slow=False):
    """Run three nodes in network namespaces, with clients writing through each."""
    async with Processes(folder) as processes:
        network = Network(processes, ("n1", "n2", "n3"), is_slow=is_slow)
        try:
            await network.open()
            nodes = NamespacedNodes(folder, processes, network)
            try:
                await nodes.start_all()
                async with Registers(nodes, count=3) as registers:
                    yield nodes, network, registers
            finally:
                await nodes.close_connections()
        finally:
            await network.close()
    assert election_conflicts(folder, network.names) == []


async def wait_until_stable(nodes, registers, timeout_s=RECOVERY_S):
    """Wait for recovery. Check that no acknowledged write is lost and the replicas agree."""
    await nodes.wait_until_ready(nodes.names, timeout_s)
    assert await registers.find_consistency_errors() == []
    await registers.stop()
    await until(lambda: replicas_are_equal(nodes), timeout_s)


def acknowledged_by(registers, node, since):
    return [
        attempt
        for attempt in registers.attempts
        if attempt.node == node and attempt.is_acknowledged and attempt.began_at > since
    ]


async def leader_and_followers(nodes):
    leader = await nodes.wait_for_leader()
    return leader, [name for name in nodes.names if name != leader]


async def test_partitioned_leader_acknowledges_nothing_and_the_majority_continues(tmp_path):
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        sender = HeartbeatSender(nodes)
        await sender.join()
        leader, others = await leader_and_followers(nodes)
        term = await term_of(nodes, leader)

        # Isolate the leader, and send it heartbeats and writes for three seconds.
        network.cut(leader, *others)
        cut_at = time.monotonic()
        # For each heartbeat: its HTTP status, and its start and end in seconds since the cut.
        statuses, timings = [], []
        while time.monotonic() - cut_at < 3.0:
            sent_at = time.monotonic() - cut_at
            status, _ = await sender.send(leader)
            statuses.append(status)
            timings.append((sent_at, time.monotonic() - cut_at))
            await registers.write(register_index=0, node=leader)
            await asyncio.sleep(0.02)

        assert set(statuses) == {503}
        # The first request waits for the leader to step down. Later ones fail immediately.
        _, first_ended_at = timings[0]
        assert first_ended_at < STEP_DOWN_S + SLACK_S
        late_durations_s = [
            ended_at - sent for sent, ended_at in timings if sent > STEP_DOWN_S + SLACK_S
        ]
        assert max(late_durations_s) < SLACK_S
        # It acknowledged no write. Once it had stepped down, it rejected each one definitely.
        assert acknowledged_by(registers, leader, cut_at) == []
        rejected = [
            attempt
            for attempt in registers.attempts
            if attempt.node == leader and attempt.began_at > cut_at + STEP_DOWN_S + SLACK_S
        ]
        assert rejected
        assert {attempt.status for attempt in rejected} == {503}
        assert all(attempt.reason in DEFINITE_REFUSALS for attempt in rejected)

        # Meanwhile the other two nodes elected a leader and acknowledged writes.
        first = await registers.wait_for_write_begun_after(cut_at, ELECTED_S)
        assert first.node in others
        assert first.ended_at - cut_at < ELECTED_S

        network.heal()
        await wait_until_stable(nodes, registers)
        # One election, and at most one split vote.
        assert await term_of(nodes, leader) - term <= 2


async def observe_leaders(nodes, registers, names, seconds):
    """Check twice a second that writes succeed, and return the sequence of leaders."""
    leaders = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        began_at = time.monotonic()
        await registers.wait_for_write_begun_after(began_at, ELECTED_S)
        for name in names:
            view = await nodes.cluster_view(name)
            if view is not None and view.role_of(name) == "leader" and leaders[-1:] != [name]:
                leaders.append(name)
        await asyncio.sleep(0.5)
    return leaders


@pytest.mark.parametrize(
    ("cut", "seconds"),
    [
        ("both ways", 4.0),
        pytest.param("to the follower", 20.0, marks=pytest.mark.slow),
        pytest.param("to the leader", 20.0, marks=pytest.mark.slow),
        pytest.param("both ways", 30.0, marks=pytest.mark.slow),
    ],
)
async def test_partition_between_leader_and_one_follower_costs_at_most_one_election(
    tmp_path, cut, seconds
):
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        leader, (follower, _) = await leader_and_followers(nodes)
        term = await term_of(nodes, leader)
        match cut:
            case "both ways":
                network.cut(leader, follower)
            case "to the follower":
                network.cut_one_way(leader, follower)
            case "to the leader":
                network.cut_one_way(follower, leader)
        leaders = await observe_leaders(nodes, registers, nodes.names, seconds)
        assert len(leaders) <= 2  # the first leader and at most one successor
        network.heal()
        leaders_after_healing = await observe_leaders(nodes, registers, nodes.names, seconds=3.0)
        assert leaders_after_healing == leaders[-1:]  # healing causes no election
        await wait_until_stable(nodes, registers)
        # One election, and at most one split vote.
        assert await term_of(nodes, leaders[-1]) - term <= 2


@pytest.mark.slow
async def test_flapping_follower_causes_no_leader_change(tmp_path):
    rng = random.Random(1)
    async with partitionable_cluster(tmp_path) as (nodes, network, registers):
        leader, (flapping, other) = await leader_and_followers(nodes)
        term = await term_of(nodes, leader)
        for _ in range(12):
            network.cut(flapping, leader, other)
            await asyncio.sleep(rng.uniform(0.1, 1.6))  # the range spans all timeouts
            network.heal()
            await asyncio.sleep(rng.uniform(0.05, 0.5))
            assert await nodes.wait_for_leader() == leader
        await wait_until_stable(nodes, registers)
        assert await term_of(nodes, leader) == term
        gap_s = longest_gap_s(registers, {leader, other})
        assert gap_s < 1.0, "the majority was held up"


def longest_gap_s(registers, through):
    """Return the longest time between two writes acknowledged by the nodes in `through`."""
    done = sorted(
        attempt.ended_at
        for attempt in registers.attempts
        if attempt.is_acknowledged and attempt.node in through
    )
    return max((later - earlier for earlier, later in itertools.pairwise(done)))


async def test_slow_lossy_network_allows_progress_and_loses_no_write(tmp_path):
    async with partitionable_cluster(tmp_path, is_slow=True) as (nodes, network, registers):
        started_at = time.monotonic()
        network.slow(delay_s=0.05, jitter_s=0.05, loss=0.05)
        await asyncio.sleep(4.0)
        network.clear_delay()
        done = [
            attempt
            for attempt in registers.attempts
            if attempt.is_acknowledged and attempt.began_at > started_at
        ]
        assert len(done) > 10  # writes kept succeeding while the network was slow
        await wait_until_stable(nodes, registers)


@pytest.mark.slow
async def test_cluster_recovers_from_a_very_slow_network_without_data_loss(tmp_path):
    async with partitionable_cluster(tmp_path, is_slow=True) as (nodes, network, registers):
        started_at = time.monotonic()
        network.slow(delay_s=0.2, jitter_s=0.2, loss=0.05)
        await asyncio.sleep(30.0)
        done = [
            attempt
            for attempt in registers.attempts
            if attempt.is_acknowledged and attempt.began_at > started_at
        ]
        network.clear_delay()
        await wait_until_stable(nodes, registers)
        assert done, "no progress"
