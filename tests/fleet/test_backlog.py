"""On the ordinary fleet, tenants with a backlog move between their jobs."""

import pytest

from tests.fleet.backlog import BACKLOG_SCENARIOS
from tests.fleet.harness import RunParameters
from tests.fleet.requirements import assert_requirements_met

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.mark.parametrize("tenant_count", [60, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("scenario", BACKLOG_SCENARIOS)
def test_a_fleet_with_a_backlog_meets_the_requirements(scenario, tenant_count):
    assert_requirements_met(scenario, RunParameters(size=4, tenant_count=tenant_count))
