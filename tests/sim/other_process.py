"""Runs one seed in a new process, to show that a simulation is deterministic."""

import json
import logging
import os
import subprocess
import sys
from dataclasses import asdict

from tests.sim.scopes import SCOPES


def outcome_in_another_process(scope: str, seed: int) -> dict:
    """Run a seed of the simulation named `scope`, such as "consensus", and return its outcome.

    The process has another hash seed, which exposes any dependence on the order of a set.
    """
    result = subprocess.run(
        [sys.executable, "-m", __name__, scope, str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "7"},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    return json.loads(result.stdout)


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    _, scope_name, seed_text = sys.argv
    disabled_rules, selected_faults = (), None  # None selects every fault of the seed
    outcome = SCOPES[scope_name].run_seed(int(seed_text), disabled_rules, selected_faults)
    json.dump(asdict(outcome), sys.stdout)
