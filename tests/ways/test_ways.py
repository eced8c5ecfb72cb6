"""Every way into user code keeps every promise, unless the manual states an exception."""

import re

import pytest

from tests.planted.runner import BUGS
from tests.ways.exceptions import EXCEPTIONS, STRICT_PROMISES
from tests.ways.promises import HOLDS, PROMISES
from tests.ways.runner import ROOT, Runner
from tests.ways.scenes import SCENES, quick_scenes
from tests.ways.ways import WAYS

ROWS = [(way, setup) for way in WAYS for setup in way.setups]
CONTROLS = {
    "waits": "receive / store / drain / short",
    "saved": "plain job / @shard / drain / short",
    "whole": "job's transaction / store / drain / over",
    "alone": "in_use / @shard / lease / over",
    "unclean": "job / store / drain / over",
    "clean": "job / store / drain / short",
    "reported": "job / store / drain / over",
    "once": "receive / @shard / drain / over",
    "told": "job / store / drain / watching",
    "moves": "task / store / balance / stream",
    "shown": "job / store / drain / over",
    "kept": "serve / held store / none / crash",
    "true": "serve / held store / none / outage",
    "exact": "once / SqlStore / park / over",
    "cpu": "job / store / none / cpu",
    "use": "in_use / @shard / none / use",
    "error": "task / store / none / OSError",
    "contained": "task / store / none / OSError",
    "context": "plain job / @shard / none / context",
    "wrapped": "plain receive / store / none / wrapped",
    "django": "plain job / store / none / django",
    "flask": "plain job / store / none / flask",
}
"""For each promise, a scene in which a planted bug breaks it."""


@pytest.fixture(scope="module")
def runner():
    with Runner() as runner:
        yield runner


def faults_in(results):
    return "\n".join(result.describe() for result in results if result.faults)


@pytest.mark.heavy
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.name)
def test_a_way_keeps_its_promises_in_some_scenes(runner, way):
    faults = faults_in(runner.play(quick_scenes(way)))
    assert not faults, faults


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("way", "setup"), ROWS, ids=[f"{way.name} / {one}" for way, one in ROWS])
def test_a_way_keeps_its_promises_in_all_scenes(runner, way, setup):
    scenes = [scene for scene in SCENES.values() if scene.way is way and scene.setup == setup]
    assert scenes
    faults = faults_in(runner.play(scenes))
    assert not faults, faults


@pytest.mark.heavy
@pytest.mark.parametrize("promise", PROMISES)
def test_a_promise_holds_in_its_control(runner, promise):
    [result] = runner.play([SCENES[CONTROLS[promise]]])
    # Without a verdict, this raises another error, which does not count as catching a bug.
    assert result.verdicts[promise] == HOLDS, result.record


def test_each_promise_has_a_planted_bug():
    test = f"tests/ways/test_ways.py::{test_a_promise_holds_in_its_control.__name__}"
    assert {f"{test}[{promise}]" for promise in PROMISES} <= {bug.check for bug in BUGS.values()}


@pytest.mark.heavy
@pytest.mark.parametrize("name", EXCEPTIONS)
def test_an_exception_is_still_needed(runner, name):
    exception = EXCEPTIONS[name]
    [result] = runner.play([SCENES[exception.example]])
    assert exception.covers(result.scene)
    assert result.verdicts.get(exception.promises[0]), result.record


@pytest.mark.parametrize("name", EXCEPTIONS)
def test_an_exception_quotes_the_manual(name):
    exception = EXCEPTIONS[name]
    assert set(exception.promises) <= PROMISES.keys()
    assert exception.quote in " ".join((ROOT / "docs" / exception.page).read_text().split())


def test_an_exception_to_a_strict_promise_has_a_reason():
    for name, exception in EXCEPTIONS.items():
        if exception.harmed_program is not None:
            file, test = exception.harmed_program.split("::")
            assert re.search(rf"def {test}\(", (ROOT / file).read_text()), name
        elif set(exception.promises) & set(STRICT_PROMISES):
            in_time = [one for one in SCENES.values() if exception.covers(one) and one.is_in_time]
            assert not in_time, f"{name!r} covers {in_time[0]}, which keeps its time limit"


def test_a_promise_covers_each_scene():
    for scene in SCENES.values():
        assert any(promise.covers(scene) for promise in PROMISES.values()), str(scene)
