"""The parts of the soak test that sample a node's resource use and detect a leak in it.

`fit_trend` fits a line to (second, value) points, and gives its slope `per_hour` with a 95 %
confidence interval. `is_flat(negligible, leak)` holds if that interval reaches down to the
negligible growth per hour and stays below the leak threshold. The series here imitate a node of 60
MB.
"""

import random

import msgspec
import pytest

from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.soak.flatness import fit_trend
from tests.soak.samples import read_samples, take_sample
from tests.waiting import until


def test_a_partial_line_is_not_read(tmp_path):
    """A node appends its samples to a file as JSON lines, so a reader may see half of one."""
    path, sample = tmp_path / "n1.samples", take_sample()
    assert read_samples(path) == []
    line = msgspec.json.encode(sample) + b"\n"
    path.write_bytes(line + line[:20])
    assert read_samples(path) == [sample]


@pytest.mark.long
async def test_a_sampled_node_records_samples(tmp_path):
    path = tmp_path / "n1.samples"
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes, size=1, program=("-m", "tests.soak.node", str(path)))
        await nodes.start("n1")
        await until(lambda: read_samples(path), within_s=45.0)
    assert read_samples(path)[0].memory_mb > 0


def test_noise_is_flat_and_a_leak_is_not():
    rng = random.Random(1)
    noise = [(second, 60.0 + rng.gauss(0.0, 0.5)) for second in range(1_200)]
    assert fit_trend(noise).is_flat(negligible_per_hour=2.0, leak_per_hour=10.0)
    # Growth of 10 MB per hour is not flat even below the leak threshold, as it is not negligible.
    leak = [(second, memory_mb + second * 10.0 / 3_600.0) for second, memory_mb in noise]
    assert fit_trend(leak).per_hour == pytest.approx(10.0, abs=1.0)
    assert not fit_trend(leak).is_flat(negligible_per_hour=2.0, leak_per_hour=20.0)


def test_a_falling_series_counts_as_flat():
    falling = fit_trend([(second, -second) for second in range(1_200)])
    assert falling.is_flat(negligible_per_hour=0.0, leak_per_hour=1.0)


def test_a_series_too_noisy_to_rule_out_a_leak_is_not_flat():
    rng = random.Random(2)
    noisy = [(60.0 * minute, 60.0 + rng.gauss(0.0, 20.0)) for minute in range(20)]
    trend = fit_trend(noisy)
    assert trend.per_hour - trend.error_per_hour < 0.0  # zero growth is plausible too
    assert not trend.is_flat(negligible_per_hour=2.0, leak_per_hour=10.0)


def test_the_confidence_interval_mostly_contains_the_true_slope_despite_autocorrelation():
    intervals_with_true_slope = 0
    for seed in range(200):
        rng, noise_level, points = random.Random(seed), 0.0, []
        for minute in range(20):
            noise_level = 0.5 * noise_level + rng.gauss(0.0, 0.3)
            # The true slope is 5 MB per hour.
            points.append((60.0 * minute, 60.0 + 5.0 * minute / 60.0 + noise_level))
        trend = fit_trend(points)
        intervals_with_true_slope += abs(trend.per_hour - 5.0) <= trend.error_per_hour
    # 85 % and not 95 %, because the autocorrelation is itself estimated from only twenty points.
    assert intervals_with_true_slope >= 170


def test_a_series_too_short_for_a_fit_counts_as_flat():
    assert fit_trend([(second, float(second)) for second in range(100)]).is_flat(
        negligible_per_hour=0.0, leak_per_hour=1.0
    )
    assert fit_trend([]).mean == 0.0
