"""The outcome of a fault depends on its scope, and not on where its error is raised."""

from dataclasses import replace
from functools import partial

import pytest

from tests.fleet.faults import SCOPES_BY_SIGNAL, SIGNALS, play
from tests.fleet.harness import ORDINARY_FLEET, run_scenario
from tests.fleet.task_shapes import SHAPE_SCOPES, SHAPES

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


def shapes():
    """The manual's task loads first and marks its jobs."""
    for shape in SHAPES:
        is_usual = shape.loads_first and shape.marks_jobs and not shape.sleeps_first
        yield pytest.param(shape, id=str(shape), marks=() if is_usual else pytest.mark.slow)


@pytest.mark.parametrize("shape", list(shapes()))
@pytest.mark.parametrize("scope", SHAPE_SCOPES)
def test_a_fault_is_handled_whatever_the_shape_of_the_task(scope, shape):
    parameters = replace(ORDINARY_FLEET, size=3, tenant_count=18)
    assert run_scenario(partial(scope, shape=shape), parameters).unmet_requirements == ()
