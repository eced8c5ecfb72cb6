"""The soak test's samples and its check for growth."""

import random

import msgspec
import pytest

from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.soak.flatness import trend
from tests.soak.samples import read_samples, take_sample
from tests.waiting import until


def test_a_partial_line_is_not_read(tmp_path):
    path, sample = tmp_path / "n1.samples", take_sample()
    assert read_samples(path) == []
    line = msgspec.json.encode(sample) + b"\n"
    path.write_bytes(line + line[:20])
    assert read_samples(path) == [sample]


@pytest.mark.long
async def test_a_sampled_node_records_samples(tmp_path):
    path = tmp_path / "n1.samples"
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes, 1, program=("-m", "tests.soak.node", str(path)))
        await nodes.start("n1")
        await until(lambda: read_samples(path), 45.0)
    assert read_samples(path)[0].memory_mb > 0


def test_noise_is_flat_and_a_leak_is_not():
    rng = random.Random(1)
    noise = [(second, 60.0 + rng.gauss(0.0, 0.5)) for second in range(1_200)]
    assert trend(noise).is_flat(2.0, 10.0)
    leak = [(second, figure + second * 10.0 / 3_600.0) for second, figure in noise]
    assert trend(leak).per_hour == pytest.approx(10.0, abs=1.0)
    assert not trend(leak).is_flat(2.0, 20.0)
    falling = trend([(second, -second) for second in range(1_200)])
    assert falling.is_flat(0.0, 1.0)


def test_a_series_too_noisy_to_rule_out_a_leak_is_not_flat():
    rng = random.Random(2)
    wild = [(60.0 * minute, 60.0 + rng.gauss(0.0, 20.0)) for minute in range(20)]
    line = trend(wild)
    assert line.per_hour - line.error_per_hour < 0.0
    assert not line.is_flat(2.0, 10.0)


def test_the_confidence_interval_holds_with_autocorrelated_minutes():
    held = 0
    for seed in range(200):
        rng, level, points = random.Random(seed), 0.0, []
        for minute in range(20):
            level = 0.5 * level + rng.gauss(0.0, 0.3)
            points.append((60.0 * minute, 60.0 + 5.0 * minute / 60.0 + level))
        line = trend(points)
        held += abs(line.per_hour - 5.0) <= line.error_per_hour
    assert held >= 170  # the autocorrelation is estimated from the same twenty minutes


def test_a_series_of_two_minutes_counts_as_flat():
    assert trend([(second, float(second)) for second in range(100)]).is_flat(0.0, 1.0)
    assert trend([]).mean == 0.0
