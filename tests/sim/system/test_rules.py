"""Each ownership safety rule is necessary: a short fault script fails without it.

`rules.py` describes the rules and disables them. Each script runs in the system simulation with and
without its rule, and with no other faults. The system has nodes n1 to n3, executors e1 to e3,
routers r1 and r2, and a lease of 2 s. A case's `config` overrides the simulation's settings, in
which `faults_s` is the length of the phase with faults. A seed determines the timing of a run.

Each function of `lines` builds one line of a script: a fault or an operator action at the time
`at_s`. Arguments that end in `_leases` are durations in multiples of the lease. A *violation* is a
broken invariant. The last test checks, with all rules on, that a stop which never ends is survived.
"""

import ast
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.sim.faults import Event
from tests.sim.system import lines, rules
from tests.sim.system.scripted import scripted_scenario

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_logging")]

TESTS = Path(__file__).resolve().parents[2]


@dataclass(frozen=True, eq=False)
class RuleCase:
    """A script that exposes a missing rule with at least one of its seeds."""

    script: Sequence[Event]
    seeds: Sequence[int] = (1,)
    config: Mapping[str, Any] = field(default_factory=dict)
    clock_rates: Mapping[str, float] = field(default_factory=dict)


def slow_commits_on_n1(up_to_leases):
    """From 9 s on, delay what n1 sends to the other nodes, so that it commits slowly as leader."""
    return [
        lines.delay_messages(
            sender="n1", receiver=node, up_to_leases=up_to_leases, at_s=9.0, for_s=20.0
        )
        for node in ("n2", "n3")
    ]


def reconnects_near_the_end_of_leases():
    """Cut e1 and e2 off six times, for 1.7 to 1.9 s, while their callbacks are slow."""
    script = []
    for turn in range(6):
        start_s = 9.0 + 3 * turn
        for executor in ("e1", "e2"):
            script += [
                lines.slow_callbacks(executor, at_s=start_s, for_s=3.0, up_to_leases=1.0),
                lines.isolate_executor(executor, at_s=start_s + 1.0, for_s=1.7 + 0.04 * turn),
            ]
    return script


def moves_back_and_forth():
    targets = ["e2", "e1"] * 7
    return [lines.move(shard=0, to=to, at_s=8.0 + 0.8 * turn) for turn, to in enumerate(targets)]


# e1 is paused beyond its lease. Its clock is slow and the nodes' clocks are fast.
SKEWED_PAUSE = RuleCase(
    [lines.pause_executor("e1", at_s=8.0, for_s=6.0)],
    clock_rates={"e1": 0.99, "n1": 1.01, "n2": 1.01, "n3": 1.01},
)
HUNG_STOPS = RuleCase(
    [
        lines.hang_callbacks("e1", at_s=9.9, for_s=1.0, hang_leases=6.5),
        lines.drain("e1", at_s=10.0),
    ],
    seeds=range(1, 5),  # with a few seeds, no stop hangs
)
# Executors watch each other's lock files, and report one whose lock is free as dead.
WATCHED_LOCKS = {"has_locks": True, "watches_siblings": True}
CASES = {
    # e1 is paused but alive, so the others must not report it as dead.
    "sibling-lock": RuleCase(
        [lines.pause_executor("e1", at_s=8.0, for_s=1.5)], config=WATCHED_LOCKS
    ),
    # The same, although the copy of its lock file is not locked.
    "lock-identity": RuleCase(
        [
            lines.pause_executor("e1", at_s=8.0, for_s=1.5),
            lines.replace_lock_file_with_copy("e1", at_s=8.01),
        ],
        config=WATCHED_LOCKS,
    ),
    # A second process joins as e1 while the first still runs its shards.
    "supersession-wait": RuleCase([lines.start_second_process("e1", at_s=8.0)]),
    # Both sides allow for clock drift: the leader waits longer than the lease, and the executor
    # ends it early.
    "lease-stretch": SKEWED_PAUSE,
    "lease-margin": SKEWED_PAUSE,
    # The leader changes while e1 is cut off but still has its lease. Whichever node leads at first,
    # at least one of the two transfers is a change.
    "new-leader-lease": RuleCase(
        [
            lines.isolate_executor("e1", at_s=10.0, for_s=1.8),
            lines.make_leader("n1", at_s=10.2),
            lines.make_leader("n2", at_s=10.4),
        ],
        seeds=range(1, 10),
    ),
    # e1 reaches only n1, which is replaced as leader while it is cut off. Its slow clock keeps it
    # from noticing that in time.
    "quorum-confirmed": RuleCase(
        [
            lines.make_leader("n1", at_s=8.0),
            lines.partition("e1", "n2", at_s=8.0, for_s=7.0),
            lines.partition("e1", "n3", at_s=8.0, for_s=7.0),
            lines.isolate_node("n1", at_s=9.1, for_s=7.0),
        ],
        seeds=range(16, 60),  # about one seed in twenty has the necessary timing
        clock_rates={"n1": 0.3},
    ),
    # A shard whose stop hangs is reassigned only after its own lease has run out, and heartbeat
    # responses must say that this lease is no longer renewed.
    "overdue-lease": HUNG_STOPS,
    "not-renewed": HUNG_STOPS,
    # An executor reconnects just after its lease has expired, while the entry that reassigns its
    # shards is still being committed. Its heartbeat must not renew the lease.
    "closing-unanswered": RuleCase(
        [
            lines.make_leader("n1", at_s=8.0),
            *slow_commits_on_n1(up_to_leases=0.07),
            *reconnects_near_the_end_of_leases(),
        ],
        seeds=(3, *range(30, 80)),
        config={"faults_s": 28.0},
    ),
    # With this `stray_ratio`, every acknowledgement of a handoff is sent again later. The copy must
    # not complete a later handoff of the same shard, whose stop is still running.
    "ack-epoch": RuleCase(
        [
            lines.slow_callbacks("e1", at_s=7.9, for_s=12.0, up_to_leases=0.6),
            *moves_back_and_forth(),
        ],
        seeds=range(1, 20),
        config={"stray_ratio": 1.0, "release_timeout_leases": 3.0},
    ),
    # The lease is halved and the leader changes, while e1 is cut off with the longer lease.
    "lease-bound": RuleCase(
        [
            lines.isolate_executor("e1", at_s=10.0, for_s=3.0),
            lines.halve_lease(at_s=10.05),
            lines.make_leader("n1", at_s=10.2),
            lines.make_leader("n2", at_s=10.3),
        ],
        seeds=range(1, 5),
    ),
    # All nodes lose their state while e1 is cut off and still runs its shards.
    "claim-window": RuleCase(
        [
            lines.isolate_executor("e1", at_s=10.0, for_s=6.0),
            lines.restart_all_nodes_empty(at_s=10.1),
            # Only new processes may reach the nodes. If a surviving executor did, they would delay
            # all joins even without a claim window.
            lines.crash_executor("e2", at_s=10.1),
            lines.crash_executor("e3", at_s=10.1),
        ],
        config={"lease_s": 4.0},
    ),
    # At 12 s, the nodes go back to their disks from before e1 was drained. They must not give e1
    # its former shards, which now run on e2 and e3.
    "restart-hold": RuleCase(
        [
            lines.restore_old_journals(copied_at_s=8.0, age_leases=2.0),
            lines.drain("e1", at_s=8.1),
            # Only a new process of the former owner can reach the restored nodes.
            lines.crash_executor("e1", at_s=11.5),
            *(
                lines.isolate_executor(name, at_s=11.99, for_s=3.0)
                for name in ("e2", "e3", "r1", "r2")
            ),
        ],
        seeds=range(1, 12),
        config={"has_disks": True, "has_locks": True},
    ),
    # The second process of an executor inherits the shards, but dies before its join is committed.
    # The leader has then never renewed its lease, and must grant one so that it can expire.
    "adopted-unknown": RuleCase(
        [
            lines.make_leader("n1", at_s=7.0),
            *slow_commits_on_n1(up_to_leases=0.15),
            lines.crash_executor_twice("e1", at_s=11.0, again_after_s=0.36),
            lines.crash_executor_twice("e2", at_s=12.0, again_after_s=0.44),
            lines.crash_executor_twice("e3", at_s=13.0, again_after_s=0.52),
        ],
        seeds=range(1, 20),
        config={"has_locks": True},
    ),
}
"""Rule -> the scenario that fails without it."""
UNIT_TESTS: Mapping[str, str] = {
    "cursor-floor": "client/executor/shards/test_reconciler.py::"
    "test_after_a_lost_lease_assignments_older_than_the_next_renewal_start_nothing",
}
"""Rule -> its unit test, for rules whose absence another rule masks in the whole system."""


@functools.cache  # some rules share a case
def find_violation(case: RuleCase, seed: int, without: tuple[str, ...] = ()) -> str | None:
    """Run a script without the named rules. Return the violation, or None if there was none."""
    with rules.disabled(without):
        scenario = scripted_scenario(case.script, seed=seed, **case.config)
        for name, rate in case.clock_rates.items():
            (scenario.nodes | scenario.executors)[name].machine.rate = rate
        # Old journals may have forgotten the highest epochs, so epochs are not checked after them.
        kinds = {event.kind for event in case.script}
        scenario.checker.epochs_may_drop = "restore_old_journals" in kinds
        return scenario.run().violation


def test_every_rule_has_a_scenario_or_a_unit_test():
    assert sorted([*CASES, *UNIT_TESTS]) == sorted(rules.RULES)


@pytest.mark.parametrize("rule", CASES)
def test_fault_script_passes_with_the_rule_and_fails_without(rule):
    case = CASES[rule]
    for seed in case.seeds:
        if find_violation(case, seed, without=(rule,)) is not None:
            assert find_violation(case, seed) is None, f"seed {seed} fails with all rules"
            return
    pytest.fail(f"none of {list(case.seeds)} sees that {rule} is missing")


@pytest.mark.parametrize("rule", UNIT_TESTS)
def test_cited_unit_test_exists(rule):
    file, _, name = UNIT_TESTS[rule].partition("::")
    source = ast.parse((TESTS / file).read_text())
    assert [
        definition
        for definition in source.body
        if isinstance(definition, ast.FunctionDef) and definition.name == name
    ]


def test_hung_stop_does_not_block_reassignment():
    hang_for_ever = lines.hang_callbacks("e1", at_s=9.9, for_s=1.0, hang_leases=1e6)
    script = [hang_for_ever, lines.drain("e1", at_s=10.0)]
    # With seed 2, the balancer later sends a shard back to e1, where its old stop still hangs.
    # A shard that did not run again after the faults would be a violation.
    assert find_violation(RuleCase(script), seed=2) is None
