"""The outcome of a fault depends on its scope, and not on where its error is raised."""

from dataclasses import replace
from functools import partial

import pytest

from tests.fleet.faults import SCOPES_BY_SIGNAL, SIGNALS, play
from tests.fleet.harness import ORDINARY_FLEET, run_scenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

TABLE = [(scope, signal) for signal, scopes in SCOPES_BY_SIGNAL.items() for scope in scopes]


def rows():
    """Tasks are the usual form, so only they also run at the full size."""
    for scope, signal in TABLE:
        marks = () if signal in ("start", "task") else pytest.mark.slow
        yield pytest.param(scope, signal, 60, marks=marks)
        if signal == "task":
            yield pytest.param(scope, signal, ORDINARY_FLEET.tenant_count, marks=pytest.mark.slow)


@pytest.mark.parametrize(("scope", "signal", "tenant_count"), list(rows()))
def test_a_fault_has_the_outcome_of_its_scope(scope, signal, tenant_count):
    parameters = replace(ORDINARY_FLEET, tenant_count=tenant_count)
    result = run_scenario(partial(play, scope, SIGNALS[signal]), parameters)
    assert result.unmet_requirements == ()
