"""With no policy, the fleet balances and recovers by itself."""

import pytest

from tests.fleet.harness import Case, run
from tests.fleet.loads import FILES
from tests.fleet.mixed import mixed
from tests.fleet.scenarios import RECOVERY
from tests.fleet.stability import STABILITY

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def check(scenario, case):
    size = f" --size {case.size}" if case.size else ""
    arguments = f"{scenario.__name__} --seeds {case.seed} --loads {case.loads}{size}"
    assert run(scenario, case).unmet == (), f"python -m bench fleet {arguments} --trace"


@pytest.mark.parametrize("scenario", [*RECOVERY, *STABILITY])
def test_a_small_fleet_meets_the_requirements(scenario):
    check(scenario, Case(seed=0, size=4))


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
    check(scenario, Case(seed, size, loads))


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 30))]
)
def test_the_fleet_is_level_five_minutes_after_mixed_events(seed):
    check(mixed, Case(seed, loads=list(FILES)[seed % len(FILES)]))
