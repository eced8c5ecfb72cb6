"""With the default policy, a fleet balances and recovers without an operator.

Each test plays a scenario from scenarios.py, stability.py or mixed.py on simulated executors in
virtual time. The scenario states its own requirements, and `run` returns those that were not met.
`size` is the number of executors, and `loads` names the data file of shard loads. A fleet is
*level* if every shard runs and the highest load is close to the best possible.
"""

import pytest

from tests.fleet.harness import Case, run
from tests.fleet.loads import FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY
from tests.fleet.stability import STABILITY

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def assert_requirements_met(scenario, case):
    """Run the scenario. The failure message is the command that replays it with a trace."""
    size = f" --size {case.size}" if case.size else ""
    arguments = f"{scenario.__name__} --seeds {case.seed} --loads {case.loads}{size}"
    assert run(scenario, case).unmet == (), f"python -m bench fleet {arguments} --trace"


@pytest.mark.parametrize("scenario", [*RECOVERY, *STABILITY])
def test_a_small_fleet_meets_the_requirements(scenario):
    assert_requirements_met(scenario, Case(seed=0, size=4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "size", "loads"),
    [
        (0, None, "flights"),
        (1, None, "mergify"),
        (2, None, "npm"),
        (3, 6, "npm"),
        (4, 12, "flights"),
    ],
)
@pytest.mark.parametrize("scenario", [*RECOVERY, *STABILITY])
def test_other_seeds_sizes_and_loads_meet_the_requirements(scenario, seed, size, loads):
    assert_requirements_met(scenario, Case(seed, size, loads))


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 30))]
)
def test_the_fleet_is_level_five_minutes_after_mixed_events(seed):
    assert_requirements_met(mixed, Case(seed, loads=list(FILES)[seed % len(FILES)]))
