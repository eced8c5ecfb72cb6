"""The system simulation passes a sample of seeds and is deterministic.

A seed determines the configuration and a script of faults and operator actions. `test_rules.py`
shows that the simulation fails without each safety rule. For more seeds, run `python -m tests.sim
--scope system`.
"""

import json
import os
import subprocess
import sys
from dataclasses import asdict

import pytest

from tests.sim.runner import Request, repeat_command, run
from tests.sim.system.system import run_seed

pytestmark = pytest.mark.long

SEEDS = range(6)


@pytest.mark.timeout(300)
def test_a_sample_of_seeds_breaks_no_invariant():
    summary = run(Request(SEEDS, jobs=2, scope="system"), sys.stderr)
    failure = summary["first_failure"]
    assert failure is None, (
        f"{failure}; repeat: {repeat_command(failure['seed'], (), scope='system')}"
    )
    # Lower bounds on the totals of all seeds, so that a simulation that does little cannot pass.
    assert summary["crashes"] > 15
    assert summary["partitions"] > 8
    assert summary["moves"] > 30
    assert summary["actions"] > 30
    assert summary["responses"] > 1500
    assert summary["terms"] > 10
    # Checked linearizable lookups, comparisons of replicas, and stops that saved their state.
    assert min(summary["reads"], summary["comparisons"], summary["saves"]) > 50


@pytest.mark.timeout(60)
def test_a_seed_repeats_exactly_in_another_process():
    program = (
        "import json, logging; from dataclasses import asdict; logging.disable(50);"
        "from tests.sim.system.system import run_seed; print(json.dumps(asdict(run_seed(2))))"
    )
    # Another hash seed exposes any dependence on the order of a set.
    output = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONHASHSEED": "7"},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert json.loads(output.stdout) == asdict(run_seed(2))
