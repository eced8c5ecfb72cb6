"""The comparison with `etcdctl lock` tells one copy of a command from two."""

import signal

import pytest

from bench import commands
from bench.baselines.installed import ETCD, ETCDCTL


@pytest.mark.long
@pytest.mark.timeout(180)
async def test_the_command_of_a_frozen_shardctl_ends_before_the_next_starts(tmp_path):
    takeover = await commands.try_ours(tmp_path, signal.SIGSTOP, after_s=0)
    assert not takeover.has_overlapped


@pytest.mark.long
@pytest.mark.timeout(180)
@pytest.mark.skipif(not (ETCD.is_installed and ETCDCTL.is_installed), reason="needs etcd")
async def test_the_command_of_a_frozen_etcdctl_runs_beside_the_next(tmp_path):
    takeover = await commands.try_etcdctl(tmp_path, signal.SIGSTOP, after_s=0)
    assert takeover.has_overlapped


async def test_only_an_overlap_of_ours_fails_the_run(tmp_path, monkeypatch):
    async def overlap_if_killed(_folder, fault, _after_s):
        return commands.Takeover(delay_s=9.0, has_overlapped=fault == signal.SIGKILL)

    monkeypatch.setattr(commands, "try_ours", overlap_if_killed)
    monkeypatch.setattr(commands, "try_etcdctl", overlap_if_killed)
    result = await commands.measure(tmp_path, rounds=1)
    assert result.failures == ["two copies ran at once after SIGKILL"]
    assert [line[1] for line in result.tables["commands"].lines] == ["2", "9 s", "1", "9 s"]
