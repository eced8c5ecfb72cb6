"""Check random request sequences against a model of the API.

Exits with 0 if every sequence matches the model. Otherwise prints the failing steps and exits with
1. The same seed generates the same steps.

Hypothesis generates the steps. Each sends requests to a real cluster that runs in this process.
"""

import argparse
import json
import sys
import time

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.hostile.machine import RequestMachine
from tests.hostile.threaded_cluster import ThreadedCluster

STEPS = 30


def run_sequences(sequences: int, first_seed: int, *, steps: int = STEPS) -> None:
    """Run the sequences, all of which derive from `first_seed`.

    A failing step raises, and Hypothesis prints the steps before it.
    """
    run_state_machine_as_test(
        seed(first_seed)(RequestMachine),
        settings=settings(
            max_examples=sequences,
            stateful_step_count=steps,
            deadline=None,
            database=None,
            print_blob=False,
            phases=(Phase.generate,),  # shrinking would take minutes of real requests
            suppress_health_check=list(HealthCheck),
        ),
    )


def _print_progress(sequences: int) -> None:
    if sequences % 100 == 0:
        sys.stderr.write(f"{sequences} sequences\n")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.hostile", description=__doc__)
    parser.add_argument(
        "--sequences", type=int, default=2000, help="sequences of about 30 steps (default: 2000)"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--json", action="store_true", help="print the summary as JSON")
    arguments = parser.parse_args()
    started_at = time.monotonic()
    failed = ""
    with ThreadedCluster() as cluster:
        RequestMachine.cluster, RequestMachine.on_progress = cluster, _print_progress
        try:
            run_sequences(arguments.sequences, arguments.seed)
        except AssertionError as error:
            failed = "\n".join([str(error), *getattr(error, "__notes__", ())])
    # Apart from these two totals, `counts` has the number of responses of each kind.
    summary = {
        "sequences": RequestMachine.counts.pop("sequences", 0),
        "requests": RequestMachine.counts.pop("requests", 0),
        "responses": dict(RequestMachine.counts.most_common()),
        "seed": arguments.seed,
        "seconds": round(time.monotonic() - started_at, 1),
        "failed": failed,
    }
    if not arguments.json and failed:
        sys.stdout.write(f"{failed}\n")
    sys.stdout.write(json.dumps(summary, indent=None if arguments.json else 2) + "\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
