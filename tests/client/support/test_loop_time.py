"""How busy an event loop was, who is charged for that, and how much CPU the process may use."""

import math

import pytest

from shard_coordinator._support.cpu_limit import cpu_limit
from shard_coordinator._support.loop_time import busy_time, with_lost_time, without_noise


@pytest.mark.parametrize(
    ("times", "busy_s"),
    [
        pytest.param((0.8, 0.1, 0.2, 0.0), 0.9, id="steps block"),
        pytest.param((0.5, 0.25, 0.5, 0.5), 1.0, id="half of a core, and work between steps"),
        pytest.param((0.01, 0.01, 0.02, 0.6), 0.02, id="idle on a busy machine"),
        pytest.param((0.0, 0.0, 0.3, 0.0), 0.3, id="nothing is measured"),
    ],
)
def test_the_busy_time_includes_blocking_and_waiting_for_a_core(times, busy_s):
    assert busy_time(*times) == pytest.approx(busy_s)


@pytest.mark.parametrize(("busy_s", "counted_s"), [(0.15, 0.05), (0.375, 0.325), (0.6, 0.6)])
def test_waits_for_a_core_count_only_once_the_loop_is_busy(busy_s, counted_s):
    assert without_noise(busy_s, queued_s=0.1, window_s=1.0) == pytest.approx(counted_s)


def test_lost_time_goes_to_the_shard_that_blocks():
    cpu, held = {"computes": 0.3, "blocks": 0.01}, {"computes": 0.3, "blocks": 0.6}
    assert with_lost_time(cpu, held, 0.9) == pytest.approx(held)


def test_waiting_for_the_gil_behind_another_shards_thread_is_not_charged():
    cpu = {"thread": 0.95, "poller": 0.01}
    assert with_lost_time(cpu, {"poller": 0.8}, 0.8) == cpu


PERIOD = {"cpu/cpu.cfs_period_us": "100000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "cores"),
    [
        ("0::/", {"cpu.max": "50000 100000\n"}, 0.5),
        ("0::/", {"cpu.max": "max 100000\n"}, math.inf),
        ("0::/a/b:c/d", {"a/cpu.max": "5000 20000", "a/b:c/cpu.max": "200000 100000"}, 0.25),
        ("3:cpu,cpuacct:/docker/1\n0::/", PERIOD | {"cpu/cpu.cfs_quota_us": "150000\n"}, 1.5),
        ("2:cpuset:/\n1:cpu:/", PERIOD | {"cpu/cpu.cfs_quota_us": "-1\n"}, math.inf),
        ("nonsense", {}, math.inf),
    ],
)
def test_the_cpu_limit_is_the_lowest_quota_above_the_process(tmp_path, groups, files, cores):
    assert cpu_limit(tmp_path) == math.inf
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": groups, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cpu_limit(tmp_path) == cores
