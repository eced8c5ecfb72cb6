"""The outcome of a fault depends on its scope, and not on where its error is raised."""

from dataclasses import replace
from functools import partial

import pytest

from tests.fleet.faults import HOST_SCOPES, SIGNALS, TENANT_SCOPES
from tests.fleet.harness import ORDINARY_FLEET, run_scenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

TABLE = [
    (scope, signal)
    for signal in SIGNALS
    # A worker reports on its store as a whole, and not by tenant.
    for scope in (HOST_SCOPES if signal == "store" else TENANT_SCOPES + HOST_SCOPES)
]


@pytest.mark.parametrize("tenant_count", [60, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("scope", "signal"), TABLE)
def test_a_fault_has_the_outcome_of_its_scope(scope, signal, tenant_count):
    parameters = replace(ORDINARY_FLEET, tenant_count=tenant_count)
    result = run_scenario(partial(scope, signal=SIGNALS[signal]), parameters)
    assert result.unmet_requirements == ()
