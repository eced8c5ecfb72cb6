"""Tests of the scale and soak statistics: slopes and event loop lag."""

import random
from pathlib import Path

import msgspec
import pytest

from bench.scale.node import Change, Sample
from bench.scale.samples import SampleLog, lag_of
from bench.soak.flatness import trend
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until


def sample(at: float, *stalls_ms: float, probes: int = 100) -> Sample:
    return Sample(
        at=at,
        stalls_ms=list(stalls_ms),
        walls_ms=[2 * one for one in stalls_ms],
        probes=probes,
        cpu_s=0.0,
        memory_mb=50.0,
        blocks=1_000,
        descriptors=30,
        is_leading=False,
        applied=1,
        snapshot=0,
        shards=5,
        changes=[Change(at, 2, 0)],
    )


def test_unrecorded_probes_count_as_zero_in_the_percentile():
    lag = lag_of([sample(0.0, 40.0, 5.0), sample(0.5, probes=200)])
    assert (lag.p99, lag.max, lag.wall_max) == (0.0, 40.0, 80.0)
    assert lag_of([sample(0.0, *[5.0] * 10)]).p99 == 5.0


def test_samples_are_read_incrementally_and_a_partial_line_waits(tmp_path: Path):
    path = tmp_path / "n1.notes"
    log = SampleLog(path)
    assert log.last is None
    first, second = (msgspec.json.encode(sample(at)) + b"\n" for at in (1.0, 2.0))
    path.write_bytes(first + second[:20])
    assert [one.at for one in log.read()] == [1.0]
    path.write_bytes(first + second)
    assert [one.at for one in log.read()] == [1.0, 2.0]
    assert [one.at for one in log.between(1.5, 3.0)] == [2.0]
    assert [one.at for one in log.changes(2.0)] == [2.0]


@pytest.mark.long
async def test_a_sampled_node_records_samples(tmp_path):
    log = SampleLog(tmp_path / "n1.samples")
    async with Processes(tmp_path) as processes:
        program = ("-m", "bench.scale.node", str(log.path), "2000")
        nodes = Nodes(tmp_path, processes, 1, program=program)
        await nodes.start(nodes.names[0])
        await until(lambda: log.last is not None and log.last.is_leading, 45.0)
    assert log.last.memory_mb > 0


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
