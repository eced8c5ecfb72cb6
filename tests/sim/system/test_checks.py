"""The system simulation's checks of reads, replicas, recoveries and saved state can fail.

Each test runs a script of faults and operator actions in the system simulation. It has nodes n1 to
n3, executors e1 to e3, eight shards and a lease of 2 s, unless the test sets others. Most tests
plant a bug, and expect the matching `violation` in the outcome. `faults_s` is the length of the
phase with faults.

A *recovery* rebuilds ownership from the executors' claims, and is justified only after the nodes
have lost state.
"""

import asyncio
from math import inf
from operator import methodcaller

import pytest

from coordinator.consensus import ConsensusNode
from shard_coordinator.executor.shards.runner import ShardRunner
from tests.sim.system import lines
from tests.sim.system.ownership import OwnershipChecker
from tests.sim.system.programs import NAMESPACE
from tests.sim.system.replicas import ReplicaChecker
from tests.sim.system.scripted import scripted_scenario, shard_stop_times

pytestmark = pytest.mark.long


def moves_between_e1_and_e2(count, every_s):
    """From 6 s on, move some shards to e1 and to e2 in turn."""
    return [
        lines.move_random_shards(
            to="e2" if turn % 2 else "e1", seed=turn, at_s=6.0 + turn * every_s
        )
        for turn in range(count)
    ]


def test_a_follower_that_serves_a_read_without_asking_the_leader_is_detected(monkeypatch):
    # Before a linearizable read, a follower calls `when_current`, which calls back once it has
    # caught up with the leader. It returns None, and never calls back, if there is no leader.
    when_current = ConsensusNode.when_current

    def report_current_at_once(node, callback):
        pending_read = when_current(node, lambda _is_current: None)
        if pending_read:
            asyncio.get_running_loop().call_soon(callback, True)
        return pending_read

    # The leader reaches its followers slowly while shards move, so their states are stale.
    script = [
        lines.make_leader("n1", at_s=5.0),
        lines.delay_messages(sender="n1", receiver="n2", up_to_leases=0.1, at_s=5.5, for_s=6.0),
        lines.delay_messages(sender="n1", receiver="n3", up_to_leases=0.1, at_s=5.5, for_s=6.0),
        *moves_between_e1_and_e2(count=8, every_s=0.5),
    ]
    monkeypatch.setattr(ConsensusNode, "when_current", report_current_at_once)
    # `has_reads` adds a client that makes linearizable lookups. Its timing depends on the seed.
    outcomes = (scripted_scenario(script, seed=seed, has_reads=True).run() for seed in range(1, 9))
    assert any("linearizable lookup" in (outcome.violation or "") for outcome in outcomes)


def test_a_replica_that_differs_is_detected_during_the_run():
    def skip_an_epoch(node):
        node.store.state.next_epoch += 1

    scenario = scripted_scenario(moves_between_e1_and_e2(count=4, every_s=1.0))
    scenario.world.call_at(5.0, scenario.nodes["n2"].submit, skip_an_epoch)
    assert "differ at index" in scenario.run().violation


def test_a_callback_of_a_killed_node_is_no_violation_when_the_clean_up_runs_it():
    # After a power cut, such a callback applies an entry that the node never stored.
    scenario = scripted_scenario([], has_disks=True, faults_s=5.0)
    host = scenario.nodes["n1"]

    def kill_with_a_pending_callback(_node):
        asyncio.get_running_loop().call_soon(scenario.checker.fail, "the callback ran")
        host.kill()

    scenario.world.call_at(5.0, host.submit, kill_with_a_pending_callback)
    scenario.world.call_at(5.5, host.boot)
    assert scenario.run().violation is None
    assert "the callback ran" in scenario.checker.violation


def test_the_operator_reverts_a_park_that_only_its_restore_has_made():
    # No line of the script parks the shard. In a seed, the leader does that to a poison shard.
    scenario = scripted_scenario([lines.save_backup(at_s=6.0), lines.restore_backup(at_s=8.0)])
    submit = scenario.operator.submit
    scenario.world.call_at(5.0, submit, methodcaller("drain_shard", NAMESPACE, "1", reason="test"))
    scenario.world.call_at(7.0, submit, methodcaller("undrain_shard", NAMESPACE, "1"))
    assert scenario.run().violation is None
    assert len(shard_stop_times(scenario, since_s=8.0, until_s=9.0)) == 1


def test_a_recovery_without_a_recorded_loss_is_detected(monkeypatch):
    # All nodes lose their state, but the checker does not know, so the recovery looks needless.
    monkeypatch.setattr(ReplicaChecker, "record_loss", lambda _checker: None)
    scenario = scripted_scenario([lines.restart_all_nodes_empty(at_s=5.0)])
    assert "no state was lost" in scenario.run().violation


# Saved state. Each simulated shard has a counter that its stop saves. A lost increment is a
# violation, unless the process was killed or lost its lease, or the stop failed or timed out and
# this was reported to the operator.


@pytest.mark.parametrize(
    "stop_all_shards", [lines.drain, lines.stop_executor_gracefully, lines.deploy_executor]
)
def test_more_stops_than_can_run_at_once_lose_no_saved_state(stop_all_shards):
    # e1 must stop all its shards, one at a time, and each save takes up to 0.15 leases.
    shard_count = 24
    outcome = scripted_scenario(
        [stop_all_shards("e1", at_s=7.0)],
        shards=shard_count,
        save_leases=0.15,
        concurrent_callbacks=1,
        faults_s=10.0,
    ).run()
    assert outcome.violation is None
    # After the first start of each shard, every start follows a successful save.
    later_starts = outcome.starts - shard_count
    assert outcome.saves == later_starts
    assert later_starts >= 4


def test_a_failed_save_that_is_not_reported_is_detected(monkeypatch):
    # The counters of e1 are not saved. That is no violation as long as it reports the failed stops.
    script = [lines.fail_all_callbacks("e1", at_s=6.9, for_s=1.0), lines.drain("e1", at_s=7.0)]
    assert scripted_scenario(script, faults_s=7.0).run().violation is None
    monkeypatch.setattr(ShardRunner, "report_failure", lambda *_: None)
    assert "is told of a clean stop" in scripted_scenario(script, faults_s=7.0).run().violation
    # That check comes first, and would hide the one of the operator's events.
    monkeypatch.setattr(OwnershipChecker, "_check_last_stop", lambda *_: None)
    assert "not reported to the operator" in scripted_scenario(script, faults_s=7.0).run().violation


def test_a_shard_that_starts_before_its_previous_stop_ends_or_times_out_is_detected():
    hang = lines.hang_callbacks("e1", at_s=9.9, for_s=1.0, hang_leases=6.5)

    def violation(seed):
        scenario = scripted_scenario([hang, lines.drain("e1", at_s=10.0)], seed=seed)
        # The leader rightly reassigns these shards, because their stops exceed the release timeout.
        # To a checker that believes in an endless timeout, they start too early.
        scenario.counters._release_timeout_s = inf
        return scenario.run().violation or ""  # with a few seeds, no stop hangs

    assert any("its stop had neither ended nor timed out" in violation(seed) for seed in range(4))
