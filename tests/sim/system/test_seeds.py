"""The system simulation passes a sample of seeds and is deterministic.

A seed determines the configuration and a script of faults and operator actions. `test_rules.py`
shows that the simulation fails without each safety rule. For more seeds, run `python -m tests.sim
--scope system`.
"""

import sys
from dataclasses import asdict

import pytest

from tests.sim.other_process import outcome_in_another_process
from tests.sim.runner import RunOptions, repeat_command, run
from tests.sim.system.system import run_seed

pytestmark = pytest.mark.long

SEEDS = range(10)


@pytest.mark.timeout(300)
def test_a_sample_of_seeds_breaks_no_invariant():
    summary = run(RunOptions(SEEDS, jobs=2, scope="system"), sys.stderr)
    failure = summary["first_failure"]
    assert failure is None, (
        f"{failure}; repeat: {repeat_command(failure['seed'], without=(), scope='system')}"
    )
    # Lower bounds on the totals of all seeds, so that a simulation that does little cannot pass.
    assert summary["crashes"] > 25
    assert summary["partitions"] > 14
    assert summary["moves"] > 50
    assert summary["clean_starts"] > 30
    assert summary["actions"] > 50  # of the operator
    assert summary["responses"] > 2500  # HTTP responses that clients received
    assert summary["terms"] > 17  # Raft terms
    # Checked linearizable lookups, comparisons of replicas, and stops that saved their state.
    assert min(summary["reads"], summary["comparisons"], summary["saves"]) > 84


def test_a_seed_repeats_exactly_in_another_process():
    assert outcome_in_another_process("system", seed=2) == asdict(run_seed(seed=2))
