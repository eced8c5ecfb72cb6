"""Real nodes that are paused with SIGSTOP, or killed, never act on stale leadership.

A register is a replicated value that a client keeps overwriting;
`registers.find_consistency_errors()` reads each back and lists lost writes, and rejected writes
that took effect. `registers.wait_for_write_begun_after(time)` waits for an acknowledged write that
began after that time. `DEFINITE_REFUSALS` holds the error reasons that guarantee that a write was
not applied.

`HeartbeatSender` is an executor whose heartbeats the test sends to a node of its choice. `join`
returns the leader's term, and `send` the HTTP status and the term of the acknowledging leader.
"""

import asyncio
import contextlib
import signal
import time

import pytest

from tests.rig.elections import election_conflicts, leaders_by_term
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.registers import DEFINITE_REFUSALS, Registers
from tests.system.cluster import HeartbeatSender, replicas_are_equal
from tests.waiting import until

ELECTED_S = 3.0
"""The election timeout is 0.5 to 1.0 s, and a split vote adds a round."""
RESPONSE_TIMEOUT_S = 10.0


@contextlib.asynccontextmanager
async def cluster_under_writes(folder):
    """Run three nodes with clients writing through each.

    On exit, check that no write was lost, that the replicas agree and that no term had two leaders.
    """
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes)
        try:
            await nodes.start_all()
            async with Registers(nodes, count=3) as registers:
                yield nodes, processes, registers
                await nodes.wait_until_ready(nodes.names)
                assert await registers.find_consistency_errors() == []
                await registers.stop()
                await until(lambda: replicas_are_equal(nodes), within_s=10.0)
        finally:
            await nodes.close_connections()
    assert election_conflicts(folder, nodes.names) == []


async def leader_and_followers(nodes):
    leader = await nodes.wait_for_leader()
    return leader, [name for name in nodes.names if name != leader]


@pytest.mark.parametrize(
    "stopped_s",
    [2.0, pytest.param(20.0, marks=[pytest.mark.slow, pytest.mark.timeout(120)])],
)
async def test_resumed_leader_acknowledges_nothing_in_its_old_term(tmp_path, stopped_s):
    async with cluster_under_writes(tmp_path) as (nodes, processes, registers):
        sender = HeartbeatSender(nodes)
        old_term = await sender.join()
        leader, others = await leader_and_followers(nodes)
        own_register = 0  # written by this test as well as by its background writer

        processes.send_signal(leader, signal.SIGSTOP)
        stopped_at = time.monotonic()
        # These requests wait in the paused leader's sockets until it resumes.
        writes = [
            asyncio.create_task(
                registers.write(own_register, leader, RESPONSE_TIMEOUT_S + stopped_s)
            )
            for _ in range(5)
        ]
        heartbeats = [
            asyncio.create_task(sender.send(leader, timeout_s=RESPONSE_TIMEOUT_S + stopped_s))
            for _ in range(5)
        ]
        # The other two nodes elect a successor and acknowledge writes.
        first = await registers.wait_for_write_begun_after(stopped_at, ELECTED_S)
        assert first.node in others
        await asyncio.sleep(stopped_at + stopped_s - time.monotonic())
        successor = await nodes.wait_for_leader()
        assert successor in others
        new_term = (await nodes.cluster_view(successor)).term

        # Resume the old leader, and keep sending it writes and heartbeats for a second.
        processes.send_signal(leader, signal.SIGCONT)
        woken_at = time.monotonic()
        while time.monotonic() - woken_at < 1.0:
            writes.append(
                asyncio.create_task(registers.write(own_register, leader, RESPONSE_TIMEOUT_S))
            )
            heartbeats.append(asyncio.create_task(sender.send(leader)))
            await asyncio.sleep(0.005)
        attempts, responses = await asyncio.gather(
            asyncio.gather(*writes), asyncio.gather(*heartbeats)
        )

        # Each heartbeat is rejected or forwarded to the new leader, as the response's term shows.
        # A request forwarded over a link that closed during the pause has an unknown outcome.
        assert {status for status, _ in responses} <= {200, 409, 503, 504}
        assert {term for status, term in responses if status == 200} <= {new_term}
        assert new_term > old_term
        for attempt in attempts:
            assert attempt.is_acknowledged or attempt.reason in {
                *DEFINITE_REFUSALS,
                "outcome_unknown",
            }, attempt
        # Every replica has the acknowledged writes and none of the rejected ones.
        assert await registers.find_consistency_errors() == []
        # The resumed node was not elected again, so it acknowledged nothing as a leader.
        later_leaders = [leaders for term, leaders in leaders_by_term(tmp_path, nodes.names).items()
                 if term > old_term]  # fmt: skip
        assert {leader} not in later_leaders


async def test_paused_follower_does_not_delay_writes(tmp_path):
    async with cluster_under_writes(tmp_path) as (nodes, processes, registers):
        leader, (paused, other) = await leader_and_followers(nodes)
        term = (await nodes.cluster_view(leader)).term
        processes.send_signal(paused, signal.SIGSTOP)
        since = time.monotonic()
        while time.monotonic() - since < 3.0:
            attempt = await registers.write(register_index=0, node=leader)
            assert attempt.is_acknowledged
            assert attempt.ended_at - attempt.began_at < 0.4
            await asyncio.sleep(0.05)
        processes.send_signal(paused, signal.SIGCONT)
        await nodes.wait_until_ready(nodes.names)
        # The follower's return caused no election.
        assert (await nodes.wait_for_leader(), (await nodes.cluster_view(other)).term) == (
            leader,
            term,
        )


async def test_nothing_is_acknowledged_until_paused_followers_resume(
    tmp_path,
):
    async with cluster_under_writes(tmp_path) as (nodes, processes, registers):
        sender = HeartbeatSender(nodes)
        await sender.join()
        leader, others = await leader_and_followers(nodes)
        for name in others:
            processes.send_signal(name, signal.SIGSTOP)
        since = time.monotonic()
        while time.monotonic() - since < 2.0:
            status, _ = await sender.send(leader)
            assert status == 503
            await asyncio.sleep(0.05)
        assert not [
            attempt
            for attempt in registers.attempts
            if attempt.is_acknowledged and attempt.began_at > since
        ]
        for name in others:
            processes.send_signal(name, signal.SIGCONT)
        woken_at = time.monotonic()
        await registers.wait_for_write_begun_after(
            woken_at, ELECTED_S
        )  # raises unless writes resume


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("victim", ["leader", "follower", "every node in turn"])
async def test_killing_one_node_at_a_time_loses_no_write_and_no_term_has_two_leaders(
    tmp_path, victim
):
    async with cluster_under_writes(tmp_path) as (nodes, _, registers):
        for number in range(3):
            leader, followers = await leader_and_followers(nodes)
            match victim:
                case "leader":
                    name = leader
                case "follower":
                    name = followers[number % 2]
                case _:
                    name = nodes.names[number]
            await nodes.kill(name)
            since = time.monotonic()
            first = await registers.wait_for_write_begun_after(since, ELECTED_S)
            assert first.ended_at - since < ELECTED_S
            assert await registers.find_consistency_errors() == []
            await nodes.start(name)
            await nodes.wait_until_ready([name])


async def test_two_nodes_that_lose_their_state_together_continue_from_the_leader(tmp_path):
    """The nodes have no journal, so both followers restart empty."""
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            await nodes.create_namespace_with_retries("kept")
            _, others = await leader_and_followers(nodes)
            for name in others:
                await nodes.kill(name)
            for name in others:
                await nodes.start(name)
            await nodes.wait_until_ready(nodes.names)
            await nodes.create_namespace_with_retries("later")
            for url in nodes.urls:
                status, body = await nodes.request("GET", f"{url}/v1/namespaces", timeout_s=2)
                assert (status, b'"kept"' in body) == (200, True)
        finally:
            await nodes.close_connections()
