"""The simulated system recovers by itself from each node fault, and epochs never go back.

`run_script` asserts that no invariant is violated, which includes the epoch checks. The
main fault strikes at `FAULT_S`. In a *recovery*, the cluster has lost log entries and rebuilds
ownership from the executors' claims. A *journal* is a node's log on disk. `line(time, kind,
machines)` is one fault or operator action; `span_s` is its duration and `share` its severity or
variant. A cordon or drain of "e1 e2" applies to e1, and a pin is to e2.

The system has nodes n1 to n3, executors e1 to e3 and eight shards, and a lease of 2 s unless a test
sets another. Its namespace is "jobs". Without `has_disks`, a node that restarts is empty. `spares`
is how many of the `nodes` are not members at first, and `boots` counts the processes that a node
has started. "transfer" makes the named node the leader.
"""

import pytest

from coordinator.core.model.events import EventKind
from tests.sim.system.test_rules import RuleCase, line, scenario_of

pytestmark = pytest.mark.long

FAULT_S = 12.0


def run_script(*script, **config):
    """Run a script that must violate no invariant."""
    scenario = scenario_of(RuleCase(script, config={"faults_s": 16.0, **config}), seed=1)
    assert scenario.run().violation is None
    return scenario


def shard_times(scenario, verb, since=FAULT_S, until=18.0):
    """Return the times in a period at which a shard "starts" or "stops", as `verb` selects."""
    assert float(scenario.checker.lines[0].split()[0]) < since, "the history was truncated"
    # A line of the history reads like "12.345678 e1.1 stops 3": time, process, verb and shard.
    lines = (text.split() for text in scenario.checker.lines)
    return [float(at) for at, *words in lines if verb in words and since < float(at) < until]


def state_of(scenario):
    """Return the final state of n1."""
    _process, node = scenario.nodes["n1"].started_processes[-1]
    return node.store.state


def count_recoveries(scenario):
    """Count the recoveries, each of which opens a claim window."""
    events = state_of(scenario).namespaces["jobs"].events
    return sum(event.kind is EventKind.CLAIMS_OPENED for event in events)


@pytest.mark.parametrize("down_leases", [0.0, 2.0])
@pytest.mark.parametrize("lost_change", ["drain", "crash_executor", "park", "cordon"])
def test_old_journals_cause_one_recovery(lost_change, down_leases):
    lease_s = 4.0  # covers an election and a refused heartbeat
    # Copy the journals at 6 s. At `FAULT_S`, stop all nodes for `down_leases` leases and restart
    # them from the copies, which lack the change made at 7 s.
    # For this fault, `span_s` is the age of the copies in leases, and the outage lasts `2 * share`
    # leases.
    restore = line(FAULT_S - 6.0, "old_journals", span_s=6.0 / lease_s, share=down_leases / 2)
    scenario = run_script(restore, line(7.0, lost_change, "e1 e2"), has_disks=True, lease_s=lease_s)
    assert count_recoveries(scenario) == 1
    # An outage of two leases stops every shard. After an immediate restart, none may stop.
    if not down_leases:
        assert not shard_times(scenario, "stops", until=FAULT_S + 2 * lease_s)


def test_a_restart_from_current_journals_changes_nothing():
    scenario = run_script(line(FAULT_S, "crash_all", span_s=0.1), has_disks=True)
    assert count_recoveries(scenario) == 0
    assert state_of(scenario).format == 1  # no entry needed a newer storage format
    assert not shard_times(scenario, "stops")


def test_a_rolling_restart_withholds_no_assignments():
    restarts = [line(8.0 + 1.5 * n, "restart_node", f"n{n}", span_s=0.1) for n in (1, 2, 3)]
    scenario = run_script(*restarts, has_disks=True)
    for host in scenario.nodes.values():
        _process, node = host.started_processes[-1]
        assert host.boots == 2
        # Only a restart of all nodes at once makes the leader withhold assignments for a lease.
        # `hold_ends` would have the end of that period for each namespace.
        assert node.leader.restart.hold_ends == {}


def test_with_clocks_set_back_one_survivor_raises_the_epochs_of_unclaimed_shards():
    # The highest epochs go to e2, which does not survive. All nodes then lose their state and
    # restart with their clocks ten minutes back, so only e1 knows how high epochs were.
    moves = [line(7.0 + n / 4, "pin", "e1 e2", share=n % 4 / 8) for n in range(4)]
    crashes = [line(FAULT_S, "crash_executor", name) for name in ("e2", "e3")]
    scenario = run_script(*moves, *crashes, line(FAULT_S, "clocks_back", span_s=0.1))
    events = state_of(scenario).namespaces["jobs"].events
    # This event records that the cluster raised its next epoch above those that e1 has seen.
    assert EventKind.EPOCH_FLOOR_RAISED in {event.kind for event in events}


def test_an_executor_is_failed_over_while_the_leader_keeps_changing():
    scenario = run_script(line(10.0, "flap"), line(FAULT_S, "isolate_executor", "e1", span_s=6.0))
    # "flap" changes the leader every 1.4 s. A leader waits 1 % longer than the lease of 2 s.
    term_s, lease_s = 1.4, 2.02
    # e1's shards start elsewhere within one term and one lease, plus 0.5 s to place and start them.
    assert shard_times(scenario, "starts", until=FAULT_S + term_s + lease_s + 0.5)


@pytest.mark.parametrize(
    ("fault", "nodes"),
    [
        # Two followers restart empty, with --bootstrap.
        (line(FAULT_S, "forget_two", "n1", span_s=0.1, share=1.0), 5),
        (line(FAULT_S, "forget_two", "n1", span_s=0.1), 3),  # all nodes but n1 restart empty
        (line(FAULT_S, "forget_two", "n1", span_s=0.1, share=1.0), 3),
        (line(FAULT_S, "close_leader_api", span_s=3.0), 3),
        (line(FAULT_S, "freeze_follower", span_s=3.0), 3),
    ],
    ids=[
        "two of five empty with bootstrap",
        "two of three empty",
        "two of three empty with bootstrap",
        "leader API closed for three leases",
        "follower paused for three leases",
    ],
)
def test_node_faults_stop_no_shard_and_keep_an_earlier_cordon(fault, nodes):
    scenario = run_script(line(9.0, "cordon", "e1 e2"), fault, nodes=nodes, lease_s=4.0)
    assert not shard_times(scenario, "stops")
    events = state_of(scenario).namespaces["jobs"].events
    # The cordon from before the fault is still on record.
    assert EventKind.CORDON_STARTED in {event.kind for event in events}


def test_growing_from_one_node_to_five_and_back_to_three_stops_no_shard():
    # "change_member" adds a node that is not a member and removes one that is.
    names = ("n2", "n3", "n4", "n5", "n1", "n2")
    changes = [line(FAULT_S + 2.5 * n, "change_member", name) for n, name in enumerate(names)]
    scenario = run_script(*changes, has_disks=True, nodes=5, spares=4, lease_s=4.0, faults_s=26.0)
    assert [host.name for host in scenario.injector.member_changes.members] == ["n3", "n4", "n5"]
    assert not shard_times(scenario, "stops", until=30.0)


def test_shrinking_to_one_node_during_a_leadership_check_stops_no_shard():
    # n2's replies to the leader are slow, so a leadership check for some heartbeat is likely to be
    # waiting for n2 when n2 is removed.
    slow = line(FAULT_S - 0.5, "slow_one_way", "n2 n1", span_s=2.0, share=0.15)
    script = [line(8.0, "transfer", "n1"), slow, line(FAULT_S, "change_member", "n2")]
    assert not shard_times(run_script(*script, has_disks=True, spares=1, executors=8), "stops")
