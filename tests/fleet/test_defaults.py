"""With the default policy, a fleet balances and recovers without an operator.

Each test plays a scenario on simulated executors in virtual time. The scenario states its own
requirements, such as a deadline for every shard to run again. `size` is the number of executors,
where None is the scenario's own, and `load_file` names the data that shard loads are drawn from.
"""

import pytest

from tests.fleet import scenarios
from tests.fleet.harness import RunParameters
from tests.fleet.loads import LOAD_FILES
from tests.fleet.mixed import mixed
from tests.fleet.requirements import assert_requirements_met
from tests.fleet.scenarios import RECOVERY_SCENARIOS
from tests.fleet.stability import STABILITY_SCENARIOS, poison_start

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


SCENARIOS = [*RECOVERY_SCENARIOS, *STABILITY_SCENARIOS]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_small_fleet_meets_the_requirements(scenario):
    assert_requirements_met(scenario, RunParameters(seed=0, size=4))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "size", "load_file"),
    [
        (0, None, "flights"),
        (1, None, "mergify"),
        (2, None, "npm"),
        (3, 6, "npm"),
        (4, 12, "flights"),
    ],
)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_other_seeds_sizes_and_loads_meet_the_requirements(scenario, seed, size, load_file):
    assert_requirements_met(scenario, RunParameters(seed, size, load_file))


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 30))]
)
def test_the_fleet_is_balanced_five_minutes_after_a_random_mix_of_events(seed):
    load_file = list(LOAD_FILES)[seed % len(LOAD_FILES)]
    assert_requirements_met(mixed, RunParameters(seed, load_file=load_file))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        scenarios.scale_out,
        scenarios.mostly_idle,
        scenarios.rolling_restart,
        scenarios.database_down,
        scenarios.half_killed,
        scenarios.all_replaced,
        scenarios.join_then_leave,
        scenarios.kills_and_pauses,
        poison_start,
    ],
)
def test_the_ordinary_fleet_meets_the_requirements(scenario):
    assert_requirements_met(scenario, RunParameters(size=4, load_file="mergify", tenant_count=300))
