"""Real nodes that are paused (SIGSTOP) or killed lose no write and never act as stale leaders.

Background clients keep overwriting three registers, which are replicated values.
`registers.attempts` records every write. A consistency error is a lost write, or a rejected write
that took effect. `DEFINITE_REFUSALS` holds the error reasons that guarantee that a write was not
applied. A `ManualExecutor` sends a heartbeat only when the test says so, to the node that the test
chooses.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator

import pytest

from tests.rig.elections import election_conflicts, leaders_by_term
from tests.rig.registers import DEFINITE_REFUSALS, Registers
from tests.system.cluster import NodeProcesses, three_running_nodes
from tests.system.heartbeats import ManualExecutor
from tests.waiting import until

ELECTION_MAX_S = 3.0
"""The election timeout is 0.5 to 1.0 s, and a split vote adds a round."""
RESPONSE_TIMEOUT_S = 10.0


@contextlib.asynccontextmanager
async def cluster_under_writes(folder) -> AsyncIterator[tuple[NodeProcesses, Registers]]:
    """Run three nodes with clients writing through each.

    On exit, check that no write was lost, that the replicas agree and that no term had two leaders.
    """
    async with three_running_nodes(folder) as nodes, Registers(nodes, count=3) as registers:
        yield nodes, registers
        await nodes.wait_until_ready(nodes.names)
        assert await registers.find_consistency_errors() == []
        await registers.stop()
        await until(nodes.replicas_are_equal, within_s=10.0)
    assert election_conflicts(folder, nodes.names) == []


@pytest.mark.parametrize(
    "paused_s",
    [2.0, pytest.param(20.0, marks=pytest.mark.slow)],
)
async def test_resumed_leader_acknowledges_nothing_in_its_old_term(tmp_path, paused_s):
    async with cluster_under_writes(tmp_path) as (nodes, registers):
        executor = ManualExecutor(nodes)
        old_term = await executor.join()  # the term of the leader that accepted the join
        leader, others = await nodes.leader_and_followers()

        nodes.send_signal(leader, signal.SIGSTOP)
        paused_at = time.monotonic()
        writes, heartbeats = [], []

        def send_to_old_leader():
            timeout_s = paused_s + RESPONSE_TIMEOUT_S
            write = registers.write(register_index=0, node=leader, timeout_s=timeout_s)
            heartbeat = executor.send_heartbeat(leader, timeout_s=timeout_s)
            writes.append(asyncio.create_task(write))
            heartbeats.append(asyncio.create_task(heartbeat))

        # These requests wait in the paused leader's sockets until it resumes.
        for _ in range(5):
            send_to_old_leader()
        # The other two nodes elect a successor and acknowledge writes.
        first_write = await registers.wait_for_write_begun_after(paused_at, ELECTION_MAX_S)
        assert first_write.node in others
        await asyncio.sleep(paused_at + paused_s - time.monotonic())
        successor = await nodes.wait_for_leader()
        assert successor in others
        new_term = await nodes.term_of(successor)

        # Resume the old leader, and keep sending it writes and heartbeats for a second.
        nodes.send_signal(leader, signal.SIGCONT)
        resumed_at = time.monotonic()
        while time.monotonic() - resumed_at < 1.0:
            send_to_old_leader()
            await asyncio.sleep(0.005)
        attempts = await asyncio.gather(*writes)
        responses = await asyncio.gather(*heartbeats)

        # Each heartbeat is rejected or forwarded to the new leader, as the response's term shows.
        # A request forwarded over a link that closed during the pause has an unknown outcome.
        assert {response.status for response in responses} <= {200, 409, 503, 504}
        assert {response.term for response in responses if response.status == 200} <= {new_term}
        assert new_term > old_term
        unacknowledged_reasons = {
            attempt.reason for attempt in attempts if not attempt.is_acknowledged
        }
        assert unacknowledged_reasons <= {*DEFINITE_REFUSALS, "outcome_unknown"}
        # Every replica has the acknowledged writes and none of the rejected ones.
        assert await registers.find_consistency_errors() == []
        # The resumed node was not elected again, so it acknowledged nothing as a leader.
        for term, leaders in leaders_by_term(tmp_path, nodes.names).items():
            assert term <= old_term or leader not in leaders


async def test_paused_follower_does_not_delay_writes(tmp_path):
    async with cluster_under_writes(tmp_path) as (nodes, registers):
        leader, (paused, other) = await nodes.leader_and_followers()
        term = await nodes.term_of(leader)
        nodes.send_signal(paused, signal.SIGSTOP)
        since = time.monotonic()
        while time.monotonic() - since < 3.0:
            attempt = await registers.write(register_index=0, node=leader)
            assert attempt.is_acknowledged
            assert attempt.ended_at - attempt.began_at < 0.4
            await asyncio.sleep(0.05)
        nodes.send_signal(paused, signal.SIGCONT)
        await nodes.wait_until_ready(nodes.names)
        # The follower's return caused no election.
        assert await nodes.wait_for_leader() == leader
        assert await nodes.term_of(other) == term


async def test_nothing_is_acknowledged_until_paused_followers_resume(tmp_path):
    async with cluster_under_writes(tmp_path) as (nodes, registers):
        executor = ManualExecutor(nodes)
        await executor.join()
        leader, others = await nodes.leader_and_followers()
        for name in others:
            nodes.send_signal(name, signal.SIGSTOP)
        since = time.monotonic()
        while time.monotonic() - since < 2.0:
            status = (await executor.send_heartbeat(leader)).status
            assert status == 503
            await asyncio.sleep(0.05)
        assert not [
            attempt
            for attempt in registers.attempts
            if attempt.is_acknowledged and attempt.began_at > since
        ]
        for name in others:
            nodes.send_signal(name, signal.SIGCONT)
        resumed_at = time.monotonic()
        assert await registers.wait_for_write_begun_after(resumed_at, ELECTION_MAX_S)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["leader", "follower", "every node in turn"])
async def test_killing_one_node_at_a_time_loses_no_write_and_no_term_has_two_leaders(
    tmp_path, victim
):
    async with cluster_under_writes(tmp_path) as (nodes, registers):
        for number in range(3):
            leader, followers = await nodes.leader_and_followers()
            match victim:
                case "leader":
                    name = leader
                case "follower":
                    name = followers[number % 2]
                case _:
                    name = nodes.names[number]
            await nodes.kill(name)
            since = time.monotonic()
            first_write = await registers.wait_for_write_begun_after(since, ELECTION_MAX_S)
            assert first_write.ended_at - since < ELECTION_MAX_S
            assert await registers.find_consistency_errors() == []
            await nodes.start(name)
            await nodes.wait_until_ready([name])


async def test_two_nodes_that_lose_their_state_together_continue_from_the_leader(tmp_path):
    """The nodes keep no state on disk, so both followers restart empty."""
    async with three_running_nodes(tmp_path) as nodes:
        await nodes.create_namespace_with_retries("kept")
        _, others = await nodes.leader_and_followers()
        for name in others:
            await nodes.kill(name)
        for name in others:
            await nodes.start(name)
        await nodes.wait_until_ready(nodes.names)
        await nodes.create_namespace_with_retries("later")
        for name in nodes.names:
            assert "kept" in await nodes.namespaces_on(name)
