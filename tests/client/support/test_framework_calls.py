"""A framework that user code imports during a call still cleans up after that call."""

from unittest.mock import Mock

import pytest

from shard_coordinator._support.frameworks import calls


@pytest.fixture
def imported(monkeypatch):
    frameworks = []
    monkeypatch.setattr(calls, "loaded_frameworks", frameworks.copy)
    return frameworks


def test_after_a_job(imported):
    framework = Mock()
    calls.call_job(lambda: imported.append(framework))
    assert [name for name, *_ in framework.method_calls] == ["after_call", "between_jobs"]


def test_after_the_start_of_a_generator(imported):
    framework = Mock()

    def run():
        imported.append(framework)
        yield

    steps = calls.GeneratorSteps(run(), "ended")
    assert [steps.advance(), steps.advance()] == [None, "ended"]
    moments = [name for name, *_ in framework.new_run_state.return_value.method_calls]
    assert moments == ["after_step", "before_step", "before_stop", "after_step"]
