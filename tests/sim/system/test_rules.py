"""Each ownership rule is necessary: a short fault script fails without it.

Each script runs with and without its rule, and with no other faults. Timing-dependent scripts list
several seeds, of which one must fail.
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
CALM = replace(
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
    return (at_s, kind, tuple(names.split()), span_s, share)


def slow_commits(share):
    return [line(9.0, "slow_one_way", f"n1 {other}", 20.0, share) for other in ("n2", "n3")]


SKEWED_PAUSE = RuleCase(
    [line(8.0, "pause_executor", "e1 e2", 6.0)],
    rates={"e1": 0.99, **dict.fromkeys(NODES, 1.01)},
)
HUNG_STOPS = RuleCase([line(9.9, "hang", "e1 e2", 1.0, 1.0), line(10.0, "drain", "e1 e2")])
SIBLINGS = {"has_locks": True, "watches_siblings": True}
CASES = {
    "sibling-lock": RuleCase([line(8.0, "pause_executor", "e1 e2", 1.5)], config=SIBLINGS),
    "lock-identity": RuleCase(
        [line(8.0, "pause_executor", "e1 e2", 1.5), line(8.01, "replace_lock", "e1 e2")],
        config=SIBLINGS,
    ),
    "supersession-wait": RuleCase([line(8.0, "twin_executor", "e1 e2")]),
    "lease-stretch": SKEWED_PAUSE,
    "lease-margin": SKEWED_PAUSE,
    "new-leader-lease": RuleCase(
        [
            line(10.0, "isolate_executor", "e1 e2", 1.8),
            line(10.2, "transfer", "n1"),
            line(10.4, "transfer", "n2"),
        ],
        seeds=range(1, 10),
    ),
    "quorum-confirmed": RuleCase(
        [
            line(8.0, "transfer", "n1"),
            line(9.0, "block_pair", "e1 n2", 7.0),
            line(9.0, "block_pair", "e1 n3", 7.0),
            line(9.1, "isolate_node", "n1", 7.0),
            line(9.2, "pause_node", "n1", 4.0),
        ],
        seeds=(2, 6, *range(20, 40)),
    ),
    "overdue-lease": HUNG_STOPS,
    "not-renewed": HUNG_STOPS,
    "closing-unanswered": RuleCase(
        [
            line(8.0, "transfer", "n1"),
            *slow_commits(0.07),
            # Repeatedly reconnect the executors at about the time their leases expire.
            *(
                item
                for turn in range(6)
                for name in ("e1", "e2")
                for item in (
                    line(9.0 + 3 * turn, "slow", f"{name} e3", 3.0, 1.0),
                    line(10.0 + 3 * turn, "isolate_executor", f"{name} e3", 1.7 + 0.04 * turn),
                )
            ),
        ],
        seeds=(2, 4, 5, 6, *range(12, 30)),
        config={"faults_s": 28.0},
    ),
    "ack-epoch": RuleCase(
        [
            line(7.9, "slow", "e1 e2", 12.0, 0.6),
            *(
                line(8.0 + 0.8 * turn, "move", f"e3 {'e1' if turn % 2 else 'e2'}", 1.0, 0.0)
                for turn in range(14)
            ),
        ],
        seeds=range(1, 20),
        config={"stray_ratio": 1.0, "release_timeout_leases": 3.0},
    ),
    "lease-bound": RuleCase(
        [
            line(10.0, "isolate_executor", "e1 e2", 3.0),
            line(10.05, "lease", "e2 e3", 1.0, 0.1),
            line(10.2, "transfer", "n1"),
            line(10.3, "transfer", "n2"),
        ],
        seeds=range(1, 5),
    ),
    "claim-window": RuleCase(
        [
            line(10.0, "isolate_executor", "e1 e2", 6.0),
            line(10.1, "lose_all", span_s=0.2),
            # Only new processes arrive. A survivor would delay all joins even without a window.
            line(10.1, "crash_executor", "e2 e1"),
            line(10.1, "crash_executor", "e3 e1"),
        ],
        config={"lease_s": 4.0},
    ),
    "restart-hold": RuleCase(
        [
            line(8.0, "old_journals", span_s=2.0),
            line(8.1, "drain", "e1 e2"),
            # Only a new process of the former owner can reach the restored nodes.
            line(11.5, "crash_executor", "e1 e2"),
            *(line(11.99, "isolate_executor", name, 3.0) for name in ("e2", "e3", "r1", "r2")),
        ],
        seeds=range(1, 12),
        config={"has_disks": True, "has_locks": True},
    ),
    "adopted-unknown": RuleCase(
        # The second process inherits the shards, but dies before its join is committed.
        [
            line(7.0, "transfer", "n1"),
            *slow_commits(0.15),
            *(line(10.0 + n, "crash_twice", f"e{n}", share=1.4 + 0.4 * n) for n in (1, 2, 3)),
        ],
        seeds=range(1, 20),
        config={"has_locks": True},
    ),
}
"""Rule -> the scenario that fails without it."""
DIRECTED: Mapping[str, str] = {
    "cursor-floor": "client/executor/test_reconciler.py::"
    "test_after_a_lost_lease_only_assignments_newer_than_the_renewal_start_shards",
}
"""Rule -> its unit test, for rules whose absence another rule masks in the whole system."""


def scenario_of(case: RuleCase, seed: int) -> Scenario:
    scenario = Scenario(seed, only=(), config=replace(CALM, **case.config))
    scenario.script = [
        Event(number, at_s, kind, names, span_s, share)
        for number, (at_s, kind, names, span_s, share) in enumerate(case.script)
    ]
    for host in scenario.nodes.values():
        host.machine.rate = case.rates.get(host.name, 1.0)
    for program in scenario.executors.values():
        program.machine.rate = case.rates.get(program.name, 1.0)
    return scenario


def play(case: RuleCase, seed: int, without: Sequence[str] = ()) -> str | None:
    with rules.left_out(without):
        scenario = scenario_of(case, seed)
        scenario.checker.epochs_may_drop = any(e.kind == "old_journals" for e in scenario.script)
        return scenario.run().violation


_HELD: dict[tuple[int, int], bool] = {}


def _holds(case: RuleCase, seed: int) -> bool:
    """Run a script with all rules enabled. Some rules share a script."""
    name = (id(case), seed)
    if name not in _HELD:
        _HELD[name] = play(case, seed) is None
    return _HELD[name]


@pytest.fixture(autouse=True)
def _quiet():
    # Every injected fault is logged. The outcome already reports failures.
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_every_rule_has_a_scenario_or_a_unit_test():
    assert sorted([*CASES, *DIRECTED]) == sorted(rules.RULES)


@pytest.mark.timeout(120)
@pytest.mark.parametrize("rule", CASES)
def test_fault_script_passes_with_the_rule_and_fails_without(rule):
    case = CASES[rule]
    for seed in case.seeds:
        if play(case, seed, (rule,)) is not None:
            assert _holds(case, seed), f"seed {seed} fails with all rules"
            return
    pytest.fail(f"none of {list(case.seeds)} sees that {rule} is missing")


@pytest.mark.parametrize("rule", DIRECTED)
def test_cited_unit_test_exists(rule):
    file, _, name = DIRECTED[rule].partition("::")
    source = ast.parse((TESTS / file).read_text())
    assert [
        definition
        for definition in source.body
        if isinstance(definition, ast.FunctionDef) and definition.name == name
    ]


@pytest.mark.timeout(120)
def test_hung_stop_does_not_block_reassignment():
    for_ever = 1e6
    script = [line(9.9, "hang", "e1 e2", 1.0, for_ever), line(10.0, "drain", "e1 e2")]
    assert play(RuleCase(script), 2) is None  # the balancer sends the shard back to where it hangs
