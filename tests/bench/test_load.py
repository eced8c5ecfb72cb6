"""The benchmark of changing load scores whole runs, and its systems behave as described."""

from xml.etree import ElementTree as ET

import pytest

from bench.load.command import MODELS, main
from bench.load.jobs import Jobs
from bench.load.plot import draw_delays
from bench.load.scenes import Scene, Setup


def test_jobs_that_never_begin_are_late_and_moves_in_the_warm_up_do_not_count():
    jobs = Jobs(Scene(Setup("steady", seconds=5, warm_up_s=5)))
    assert jobs.score(jobs.due_at, []).late_percent == 0
    score = jobs.score([0.0] * len(jobs.due_at), [1.0, 7.0])
    assert (score.late_percent, score.moves_at) == (100, [2.0])
    image = ET.fromstring(draw_delays("a < b", {"Ours": score}))  # noqa: S314 - our own output
    assert len(image.find("{*}polyline").get("points").split()) == 5


@pytest.mark.long
def test_only_plain_locks_stay_behind_after_a_step():
    jobs = Jobs(Scene(Setup("step", seed=1, seconds=60, warm_up_s=60)))
    behind = [name for name, play in MODELS.items() if play(jobs).longest_delays_s[45] > 3]
    assert behind == ["Locks"]


@pytest.mark.long
@pytest.mark.parametrize("scene", ["step_many", "throttled_many"])
def test_a_worker_with_many_light_tenants_catches_up_within_twenty_seconds(scene):
    jobs = Jobs(Scene(Setup(scene, seed=2, seconds=30, warm_up_s=100)))
    assert max(MODELS["Ours"](jobs).longest_delays_s[20:]) < 1


@pytest.mark.parametrize("arguments", ["stop", "step:x", "replay", "step_now --real", "--quota 1"])
def test_a_run_that_cannot_work_is_refused(arguments):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())
