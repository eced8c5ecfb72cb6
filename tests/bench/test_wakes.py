"""The benchmark of sleeping keys runs at a small size, and notices wrong behaviour."""

import pytest

from bench.wakes import command, wave

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


async def test_a_job_adds_to_the_size_of_a_sleeping_key():
    result = await command.measure_size(keys=5_000, rounds=1)
    *_, (_, without, with_job) = result.tables["wakes-size"].lines
    assert 0 < float(without.split()[0]) < float(with_job.split()[0])


async def test_a_wave_fails_if_its_keys_start_before_their_time(tmp_path, monkeypatch):
    real_import = wave._import

    async def claim_a_later_time(nodes, keys):
        return await real_import(nodes, keys) + 3600

    monkeypatch.setattr(wave, "_import", claim_a_later_time)
    result = await command.measure_wave(tmp_path, keys=200, rounds=1)
    assert result.failures == ["a key started before its time"]
