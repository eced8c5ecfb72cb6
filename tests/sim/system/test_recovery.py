"""The simulated system recovers by itself from each node fault, and epochs never go back.

Each test runs a script of faults and operator actions in the system simulation. It has nodes n1 to
n3, executors e1 to e3, eight shards and a lease of 2 s, unless the test sets others.
`run_without_violation` asserts that all invariants hold, including those of epochs.

In a *recovery*, the cluster has lost log entries and rebuilds ownership from the executors' claims.
Without `has_disks`, a node that restarts is empty. `faults_s` is the length of the phase with
faults. A *journal* is a node's Raft state on disk.
"""

import math

import pytest

from coordinator.api.handlers import heartbeat_response
from coordinator.consensus.base.codec import PickleReplacement
from coordinator.core.model.events import EventKind
from tests.sim.system import lines
from tests.sim.system.scripted import (
    count_recoveries,
    last_run_of_node,
    logged_event_kinds,
    run_without_violation,
    shard_start_times,
    shard_stop_times,
)

pytestmark = pytest.mark.long

FAULT_S = 12.0
"""When the main fault strikes."""


def stops_after_the_fault(scenario, within_s=6.0):
    return shard_stop_times(scenario, since_s=FAULT_S, until_s=FAULT_S + within_s)


@pytest.mark.parametrize("down_leases", [0.0, 2.0])
@pytest.mark.parametrize(
    "lost_change",
    [
        lines.drain("e1", at_s=7.0),
        lines.crash_executor("e1", at_s=7.0),
        lines.park(shard=0, at_s=7.0),
        lines.cordon("e1", at_s=7.0),
    ],
    ids=lambda line: line.kind,
)
def test_old_journals_cause_one_recovery(lost_change, down_leases):
    lease_s = 4.0  # covers an election and a refused heartbeat
    # The journals are copied before the change. At `FAULT_S`, when the copies are `age_leases` old,
    # the nodes crash. They restart from the copies `down_leases` later.
    restore = lines.restore_old_journals(
        copied_at_s=6.0, age_leases=(FAULT_S - 6.0) / lease_s, down_leases=down_leases
    )
    scenario = run_without_violation([restore, lost_change], has_disks=True, lease_s=lease_s)
    assert count_recoveries(scenario) == 1
    # An outage of two leases stops every shard. After an immediate restart, none may stop.
    assert bool(stops_after_the_fault(scenario, within_s=2 * lease_s)) == (down_leases > 0)


@pytest.mark.usefixtures("_oldest_format")
def test_a_restart_from_current_journals_changes_nothing(monkeypatch):
    # A move's clean stop would put a newer format in force before the restart.
    monkeypatch.setattr(heartbeat_response, "CLEAN_STOPS_FORMAT", math.inf)
    scenario = run_without_violation([lines.crash_all_nodes(at_s=FAULT_S)], has_disks=True)
    assert count_recoveries(scenario) == 0
    # The restart wrote no entry in a newer log format, which would prevent a downgrade.
    assert last_run_of_node(scenario, "n1").store.state.format == 1
    assert not stops_after_the_fault(scenario)


def test_a_rolling_restart_withholds_no_assignments():
    script = [
        lines.restart_node_gracefully("n1", at_s=9.5),
        lines.restart_node_gracefully("n2", at_s=11.0),
        lines.restart_node_gracefully("n3", at_s=12.5),
    ]
    scenario = run_without_violation(script, has_disks=True)
    for name, host in scenario.nodes.items():
        assert host.boot_count == 2
        # Only a restart of all nodes at once makes the leader withhold assignments for a lease.
        # `hold_ends` would have the end of that period for each namespace.
        assert last_run_of_node(scenario, name).leader.restart.hold_ends == {}


def test_with_clocks_set_back_one_survivor_raises_the_epochs_of_unclaimed_shards():
    # The highest epochs go to e2, which does not survive. All nodes then lose their state and
    # restart with their clocks ten minutes back, so only e1 knows how high epochs were.
    script = [
        *(lines.pin(shard=shard, to="e2", at_s=7.0 + shard / 4) for shard in range(4)),
        lines.crash_executor("e2", at_s=FAULT_S),
        lines.crash_executor("e3", at_s=FAULT_S),
        lines.restart_all_nodes_empty_with_clocks_set_back(at_s=FAULT_S),
    ]
    scenario = run_without_violation(script)
    # This event records that the cluster raised its next epoch above those that e1 has seen.
    assert EventKind.EPOCH_FLOOR_RAISED in logged_event_kinds(scenario)


def test_the_large_entries_of_a_recovery_are_not_split_in_small_batches(monkeypatch):
    # PySyncObj pickles an entry only to split it. That code is faulty, and production avoids it.
    split_entries, dumps = [], PickleReplacement.dumps
    monkeypatch.setattr(
        PickleReplacement, "dumps", lambda entry: split_entries.append(entry) or dumps(entry)
    )
    # The placement of the shards, and each executor's claims, are single entries of kilobytes.
    run_without_violation([lines.restart_all_nodes_empty(at_s=6.0)], shards=120, faults_s=6.0)
    assert split_entries == []


def test_an_executor_is_failed_over_while_the_leader_keeps_changing():
    script = [
        lines.keep_changing_leader(at_s=10.0),
        lines.isolate_executor("e1", at_s=FAULT_S, for_s=6.0),
    ]
    scenario = run_without_violation(script)
    # Failover may take one term, then the leader's wait for the lease of 2 s, which it stretches by
    # 1 % for clock drift, and then the start on another executor.
    term_s, stretched_lease_s, startup_s = 1.4, 2.02, 0.5
    deadline_s = FAULT_S + term_s + stretched_lease_s + startup_s
    assert shard_start_times(scenario, since_s=FAULT_S, until_s=deadline_s)


@pytest.mark.parametrize(
    ("fault", "nodes"),
    [
        (lines.restart_two_followers_empty_with_bootstrap(at_s=FAULT_S), 5),
        (lines.restart_two_nodes_empty(survivor="n1", at_s=FAULT_S), 3),
        (lines.restart_two_followers_empty_with_bootstrap(at_s=FAULT_S), 3),
        (lines.close_leader_api(at_s=FAULT_S, for_leases=3.0), 3),
        (lines.pause_a_follower(at_s=FAULT_S, for_leases=3.0), 3),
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
    """Even with `--bootstrap`, empty nodes must not found a new cluster, which has no cordon."""
    scenario = run_without_violation(
        [lines.cordon("e1", at_s=9.0), fault], nodes=nodes, lease_s=4.0
    )
    assert not stops_after_the_fault(scenario)
    assert EventKind.CORDON_STARTED in logged_event_kinds(scenario)


def test_growing_from_one_node_to_five_and_back_to_three_stops_no_shard():
    # `spares` is how many of the `nodes` are not members at first.
    added, removed = ["n2", "n3", "n4", "n5"], ["n1", "n2"]
    script = [
        lines.add_or_remove_member(node, at_s=FAULT_S + 2.5 * turn)
        for turn, node in enumerate(added + removed)
    ]
    scenario = run_without_violation(
        script, has_disks=True, nodes=5, spares=4, lease_s=4.0, faults_s=26.0
    )
    assert [name for name, host in scenario.nodes.items() if host.is_member] == ["n3", "n4", "n5"]
    assert not stops_after_the_fault(scenario, within_s=18.0)


def test_shrinking_to_one_node_during_a_leadership_check_stops_no_shard():
    # With one spare, the members are n1 and n2. The leader checks with a majority that it still
    # leads before it responds to a heartbeat. With many executors and slow replies from n2, such a
    # check is likely to be waiting when n2 is removed.
    script = [
        lines.make_leader("n1", at_s=8.0),
        lines.delay_messages(
            sender="n2", receiver="n1", up_to_leases=0.15, at_s=FAULT_S - 0.5, for_s=2.0
        ),
        lines.add_or_remove_member("n2", at_s=FAULT_S),
    ]
    scenario = run_without_violation(script, has_disks=True, spares=1, executors=8)
    assert [name for name, host in scenario.nodes.items() if host.is_member] == ["n1"]
    assert not stops_after_the_fault(scenario)
