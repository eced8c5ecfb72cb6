"""The system simulation's checks of reads, replicas, recoveries and saved state can fail.

Most tests plant a bug and expect the matching violation, which `violation_of` returns. Each
simulated shard has a counter that its stop saves; an unexcused loss of increments is a violation.
A `RuleCase` is a script with settings. `line(time, kind, machines)` is one fault or operator action
in it; `span_s` is the duration, and `share` the severity or the choice of shards. A drain of
"e1 e2" drains e1, and a move of "e3 e1" moves shards to e1.

The system has nodes n1 to n3, executors e1 to e3 and eight shards, and a lease of 2 s unless a test
sets another. `config` overrides the settings: `faults_s` is the length of the phase with faults,
and `has_reads` adds a client that makes linearizable lookups. "transfer" makes the named node the
leader. A *recovery* rebuilds ownership from the executors' claims, and is justified only after the
nodes have lost state.
"""

import asyncio
from math import inf

import pytest

from coordinator.consensus import ConsensusNode
from shard_coordinator.executor.runner import ShardRunner
from tests.sim.system.replicas import Replicas
from tests.sim.system.test_rules import HUNG_STOPS, RuleCase, line, scenario_of, violation_of

pytestmark = pytest.mark.long


def test_a_follower_that_answers_without_asking_the_leader_is_detected(monkeypatch):
    # A follower calls `when_current` before a linearizable read, to catch up with the leader.
    ask = ConsensusNode.when_current

    def respond_at_once(node, callback):
        if read := ask(node, lambda _: None):
            asyncio.get_running_loop().call_soon(callback, True)
        return read

    # The leader, n1, reaches its followers slowly while shards move, so their states are stale.
    slow = [line(5.5, "slow_one_way", f"n1 {name}", span_s=6.0, share=0.1) for name in ("n2", "n3")]
    moves = [line(6.0 + n / 2, "move_many", f"e3 e{1 + n % 2}", share=n / 10) for n in range(8)]
    case = RuleCase([line(5.0, "transfer", "n1"), *slow, *moves], config={"has_reads": True})
    monkeypatch.setattr(ConsensusNode, "when_current", respond_at_once)
    assert any("linearizable lookup" in (violation_of(case, seed) or "") for seed in range(1, 9))


def test_a_replica_that_differs_is_detected_during_the_run():
    def skip_an_epoch(node):
        node.store.state.next_epoch += 1

    moves = [line(6.0 + n, "move_many", f"e3 e{1 + n % 2}", share=n / 10) for n in range(4)]
    scenario = scenario_of(RuleCase(moves), seed=1)
    scenario.world.at(5.0, scenario.nodes["n2"].submit, skip_an_epoch)
    assert "differ at index" in scenario.run().violation


def test_a_recovery_without_a_recorded_loss_is_detected(monkeypatch):
    # All nodes lose their state, but the checker is not told, so the recovery looks needless.
    monkeypatch.setattr(Replicas, "record_loss", lambda _: None)
    assert "no state was lost" in violation_of(
        RuleCase([line(5.0, "lose_all", span_s=0.2)]), seed=1
    )


@pytest.mark.parametrize("kind", ["drain", "leave_executor", "deploy_executor"])
def test_more_stops_than_can_run_at_once_lose_no_saved_state(kind):
    # e1 must stop all its shards, one at a time, and each save takes up to 0.15 leases.
    # A loss of increments would be reported as a violation.
    config = {"shards": 24, "save_leases": 0.15, "concurrent_callbacks": 1, "faults_s": 10.0}
    scenario = scenario_of(RuleCase([line(7.0, kind, "e1 e2")], config=config), seed=1)
    outcome = scenario.run()
    assert outcome.violation is None
    # After the 24 first starts, every start follows a successful save. There were several.
    later_starts = outcome.starts - config["shards"]
    assert outcome.saves == later_starts
    assert later_starts >= 4


def test_a_failed_save_that_is_not_reported_is_detected(monkeypatch):
    # Every callback of e1 raises when it is drained, so its counters are not saved. That is no
    # violation as long as the executor reports the failed stops.
    script = [line(6.9, "fail", "e1", share=1.0), line(7.0, "drain", "e1 e2")]
    case = RuleCase(script, config={"faults_s": 7.0})
    assert violation_of(case, seed=1) is None
    monkeypatch.setattr(ShardRunner, "report_failure", lambda *_: None)
    assert "the operator was not told" in violation_of(case, seed=1)


def test_a_shard_that_starts_before_its_previous_stop_ends_or_times_out_is_detected():
    # In `HUNG_STOPS`, e1 is drained while its callbacks hang.
    scenario = scenario_of(HUNG_STOPS, seed=1)
    # The hung stops exceed the real release timeout. Make the checker believe that there is none.
    scenario.counters._release_timeout_s = inf
    assert "its stop was not given its time" in scenario.run().violation
