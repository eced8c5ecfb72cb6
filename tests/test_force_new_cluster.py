"""Forces a new cluster from a real journal, with the ID that its restarted node shows."""

import random
import shutil

import pytest

from coordinator.core.commands import Bootstrap, RecoverCluster
from coordinator.force_new_cluster import recover_from_journal
from coordinator.runtime.clock import SystemClock
from tests.compat.recorder.journal import FORMATS, _config, _running_cluster, _running_member
from tests.ports import free_ports
from tests.waiting import until


@pytest.mark.heavy
async def test_a_recovery_since_the_snapshot_does_not_count_as_the_forced_one(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    rng = random.Random(1)
    peers = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def force(former_id):
        for name in ("n2", "n3"):
            shutil.rmtree(_config(name, peers).storage_dir)
        return recover_from_journal(_config("n1", peers), FORMATS, former_id, SystemClock(), rng)

    async with _running_cluster(peers) as (leader, _):
        await leader.execute(Bootstrap(cluster_id="first", epoch_base=1000))
    second_id = force("first")  # this writes a snapshot
    async with _running_cluster(peers) as (leader, _):
        await leader.execute(RecoverCluster(cluster_id="recovered", epoch_base=2000, at_ms=1))
    async with _running_member("n1", peers) as (survivor, _):
        shown_id = await until(lambda: survivor.state.cluster_id)
    assert not force(shown_id).startswith(second_id)
