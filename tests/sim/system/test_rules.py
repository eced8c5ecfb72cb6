"""Each ownership safety rule is necessary: a short fault script fails without it.

`rules.py` describes the rules and disables them. Each script runs in the system simulation with and
without its rule, and with no other faults. The system has nodes n1 to n3, executors e1 to e3,
routers r1 and r2, and a lease of 2 s. Timing-dependent scripts list several seeds, of which one
must fail.

`BASE_CONFIG` turns the optional features off; `config.py` explains its fields. The keys of `CASES`
are the names of rules. In the scripts:

- "isolate_executor" and "isolate_node" cut a machine off from the (other) nodes, and "block_pair"
  cuts one link.
- "hang" and "slow" affect an executor's callbacks.
- "lease" with a low `share` halves the lease in the policy.
- "old_journals" copies the nodes' disks, and restarts the nodes from the copies `span_s` leases
  later.
- "crash_twice" kills an executor, and its next process `0.2 * share` seconds later.
"""

import ast
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from tests.sim.faults import Event
from tests.sim.system import rules
from tests.sim.system.config import draw_config
from tests.sim.system.system import Scenario

pytestmark = pytest.mark.long

TESTS = Path(__file__).resolve().parents[2]
BASE_CONFIG = replace(
    draw_config(0),
    delay_s=(0.0002, 0.002),
    executors=3,
    nodes=3,
    spares=0,
    shards=8,
    lease_s=2.0,
    skew=0.0,
    stray_ratio=0.0,
    has_disks=False,
    has_locks=False,
    watches_siblings=False,
    has_warmup=False,
    release_timeout_leases=0.3,
    mass_failure_ratio=1.0,
    poison_threshold=20,
    idle_ttl_s=None,
    has_reads=False,
    aim=None,
    save_leases=0.0,
    concurrent_callbacks=16,
    faults_s=14.0,
)
NODES = ("n1", "n2", "n3")


@dataclass(frozen=True)
class RuleCase:
    """A scenario that exposes a missing rule."""

    script: Sequence[tuple[Any, ...]]
    """Lines of (time, kind, targets, duration, share)."""
    seeds: Sequence[int] = (1,)
    config: Mapping[str, Any] = field(default_factory=dict)
    rates: Mapping[str, float] = field(default_factory=dict)
    """Clock rates by machine."""


def line(at_s, kind, names="", span_s=1.0, share=0.0):
    """Build one line of a script: a fault (see `injector.py`) or an operator action (`actions.py`).

    `names` lists machines. An operator action always takes two: the executor to act on, and the
    target of a move or pin. So a drain of "e1 e2" drains e1, and a move of "e3 e1" moves a shard to
    e1. "transfer" makes the named node the leader.
    `span_s` is the duration. `share` selects the shard of an action, or the severity of a fault,
    such as the delay in leases of "slow" and "slow_one_way".
    """
    return (at_s, kind, tuple(names.split()), span_s, share)


def slow_commits(delay_leases):
    """From 9 s on, delay what the leader, n1, sends to its followers by up to this many leases."""
    return [
        line(9.0, "slow_one_way", f"n1 {other}", span_s=20.0, share=delay_leases)
        for other in ("n2", "n3")
    ]


# e1 is paused beyond its lease. Its clock is slow and the nodes' clocks are fast.
SKEWED_PAUSE = RuleCase(
    [line(8.0, "pause_executor", "e1", span_s=6.0)],
    rates={"e1": 0.99, **dict.fromkeys(NODES, 1.01)},
)
# e1 is drained while its callbacks hang.
HUNG_STOPS = RuleCase(
    [line(9.9, "hang", "e1", span_s=1.0, share=1.0), line(10.0, "drain", "e1 e2")]
)
# Executors watch each other's lock files, and report one whose lock is free as dead.
SIBLINGS = {"has_locks": True, "watches_siblings": True}
CASES = {
    # e1 is paused but alive, so the others must not report it as dead.
    "sibling-lock": RuleCase([line(8.0, "pause_executor", "e1", span_s=1.5)], config=SIBLINGS),
    # The same, but e1's lock file is replaced by an unlocked copy.
    "lock-identity": RuleCase(
        [line(8.0, "pause_executor", "e1", span_s=1.5), line(8.01, "replace_lock", "e1")],
        config=SIBLINGS,
    ),
    # A second process joins as e1 while the first still runs its shards.
    "supersession-wait": RuleCase([line(8.0, "twin_executor", "e1")]),
    # Both sides allow for clock drift: the leader waits longer than the lease, and the executor
    # ends it early.
    "lease-stretch": SKEWED_PAUSE,
    "lease-margin": SKEWED_PAUSE,
    # The leader changes while e1 is cut off but still has its lease.
    "new-leader-lease": RuleCase(
        [
            line(10.0, "isolate_executor", "e1", span_s=1.8),
            line(10.2, "transfer", "n1"),
            line(10.4, "transfer", "n2"),
        ],
        seeds=range(1, 10),
    ),
    # e1 reaches only n1, which is replaced as leader while it is cut off and paused.
    "quorum-confirmed": RuleCase(
        [
            line(8.0, "transfer", "n1"),
            line(9.0, "block_pair", "e1 n2", span_s=7.0),
            line(9.0, "block_pair", "e1 n3", span_s=7.0),
            line(9.1, "isolate_node", "n1", span_s=7.0),
            line(9.2, "pause_node", "n1", span_s=4.0),
        ],
        seeds=(2, 6, *range(20, 40)),
    ),
    # A shard whose stop hangs is reassigned only after its own lease has run out, and the executor
    # must be told that this lease is no longer renewed.
    "overdue-lease": HUNG_STOPS,
    "not-renewed": HUNG_STOPS,
    # A heartbeat arrives while the entry that ends its incarnation is still being committed.
    "closing-unanswered": RuleCase(
        [
            line(8.0, "transfer", "n1"),
            *slow_commits(delay_leases=0.07),
            # Repeatedly reconnect the executors at about the time their leases expire.
            *(
                item
                for turn in range(6)
                for name in ("e1", "e2")
                for item in (
                    line(9.0 + 3 * turn, "slow", name, span_s=3.0, share=1.0),
                    line(10.0 + 3 * turn, "isolate_executor", name, span_s=1.7 + 0.04 * turn),
                )
            ),
        ],
        seeds=(2, 4, 5, 6, *range(12, 30)),
        config={"faults_s": 28.0},
    ),
    # One shard moves back and forth, and every acknowledgement is sent again later.
    "ack-epoch": RuleCase(
        [
            line(7.9, "slow", "e1", span_s=12.0, share=0.6),
            *(
                line(
                    8.0 + 0.8 * turn,
                    "move",
                    f"e3 {'e1' if turn % 2 else 'e2'}",
                    span_s=1.0,
                    share=0.0,
                )
                for turn in range(14)
            ),
        ],
        seeds=range(1, 20),
        config={"stray_ratio": 1.0, "release_timeout_leases": 3.0},
    ),
    # The lease is halved and the leader changes, while e1 is cut off with the longer lease.
    "lease-bound": RuleCase(
        [
            line(10.0, "isolate_executor", "e1", span_s=3.0),
            line(10.05, "lease", "e2 e3", span_s=1.0, share=0.1),
            line(10.2, "transfer", "n1"),
            line(10.3, "transfer", "n2"),
        ],
        seeds=range(1, 5),
    ),
    # All nodes lose their state while e1 is cut off and still runs its shards.
    "claim-window": RuleCase(
        [
            line(10.0, "isolate_executor", "e1", span_s=6.0),
            line(10.1, "lose_all", span_s=0.2),
            # Only new processes arrive. A survivor would delay all joins even without a window.
            line(10.1, "crash_executor", "e2"),
            line(10.1, "crash_executor", "e3"),
        ],
        config={"lease_s": 4.0},
    ),
    # At 12 s, the nodes go back to journals from before e1 was drained.
    "restart-hold": RuleCase(
        [
            line(8.0, "old_journals", span_s=2.0),
            line(8.1, "drain", "e1 e2"),
            # Only a new process of the former owner can reach the restored nodes.
            line(11.5, "crash_executor", "e1"),
            *(
                line(11.99, "isolate_executor", name, span_s=3.0)
                for name in ("e2", "e3", "r1", "r2")
            ),
        ],
        seeds=range(1, 12),
        config={"has_disks": True, "has_locks": True},
    ),
    "adopted-unknown": RuleCase(
        # The second process inherits the shards, but dies before its join is committed.
        [
            line(7.0, "transfer", "n1"),
            *slow_commits(delay_leases=0.15),
            *(line(10.0 + n, "crash_twice", f"e{n}", share=1.4 + 0.4 * n) for n in (1, 2, 3)),
        ],
        seeds=range(1, 20),
        config={"has_locks": True},
    ),
}
"""Rule -> the scenario that fails without it."""
UNIT_TESTS: Mapping[str, str] = {
    "cursor-floor": "client/executor/test_reconciler.py::"
    "test_after_a_lost_lease_only_assignments_newer_than_the_renewal_start_shards",
}
"""Rule -> its unit test, for rules whose absence another rule masks in the whole system."""


def scenario_of(case: RuleCase, seed: int) -> Scenario:
    """Build a simulation that runs the case's script instead of the seed's random one."""
    scenario = Scenario(seed, only=(), config=replace(BASE_CONFIG, **case.config))
    scenario.script = [
        Event(number, at_s, kind, names, span_s, share)
        for number, (at_s, kind, names, span_s, share) in enumerate(case.script)
    ]
    for host in scenario.nodes.values():
        host.machine.rate = case.rates.get(host.name, 1.0)
    for program in scenario.executors.values():
        program.machine.rate = case.rates.get(program.name, 1.0)
    return scenario


def violation_of(case: RuleCase, seed: int, without: Sequence[str] = ()) -> str | None:
    """Run a script without the named rules. Return the violation, or None if there was none."""
    with rules.left_out(without):
        scenario = scenario_of(case, seed)
        # Old journals may have forgotten the highest epochs, so epochs are not checked after them.
        scenario.checker.epochs_may_drop = any(e.kind == "old_journals" for e in scenario.script)
        return scenario.run().violation


_PASSES_CACHE: dict[tuple[int, int], bool] = {}


def _passes_with_all_rules(case: RuleCase, seed: int) -> bool:
    """Run a script with all rules enabled. The result is cached, because rules share scripts."""
    name = (id(case), seed)
    if name not in _PASSES_CACHE:
        _PASSES_CACHE[name] = violation_of(case, seed) is None
    return _PASSES_CACHE[name]


@pytest.fixture(autouse=True)
def _quiet():
    # Every injected fault is logged. The outcome already reports failures.
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_every_rule_has_a_scenario_or_a_unit_test():
    assert sorted([*CASES, *UNIT_TESTS]) == sorted(rules.RULES)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("rule", CASES)
def test_fault_script_passes_with_the_rule_and_fails_without(rule):
    case = CASES[rule]
    for seed in case.seeds:
        if violation_of(case, seed, without=(rule,)) is not None:
            assert _passes_with_all_rules(case, seed), f"seed {seed} fails with all rules"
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


@pytest.mark.timeout(120)
def test_hung_stop_does_not_block_reassignment():
    for_ever = 1e6
    script = [line(9.9, "hang", "e1", span_s=1.0, share=for_ever), line(10.0, "drain", "e1 e2")]
    # With seed 2, the balancer later sends a shard back to e1, where its old stop still hangs.
    # A shard that did not run again after the faults would be a violation.
    assert violation_of(RuleCase(script), seed=2) is None
