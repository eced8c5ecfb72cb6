"""Three real nodes keep every wake. `tests/compat/test_wakes.py` adds the rolling upgrade."""

import contextlib

import pytest

from shard_coordinator import Operator
from tests.rig.processes import Processes
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.system.reminders import SETTINGS, WAIT_S, Reminders
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


@contextlib.asynccontextmanager
async def cluster_in(folder, settings=SETTINGS):
    folder.mkdir()
    options = {"has_journal": True, "extra_settings": settings, "program": COMPACTING_SERVER}
    async with (
        Processes(folder) as processes,
        NodeProcesses(folder, processes, **options) as nodes,
        Operator(nodes.urls, timeout_s=WAIT_S) as operator,
    ):
        yield nodes, operator


async def put_to_sleep(service, nodes, operator):
    async with service.executor(nodes.urls) as executor:
        await service.add(nodes.urls)
        return await service.fall_asleep(operator, executor)


async def test_wakes_in_the_snapshot_and_in_the_log_outlast_a_kill_of_all_nodes(tmp_path):
    service = Reminders()
    async with cluster_in(tmp_path / "nodes") as (nodes, operator):
        await put_to_sleep(service, nodes, operator)
        await nodes.write_until_snapshot(operator)
        wakes = await put_to_sleep(service, nodes, operator)
        await nodes.kill_all()
        await nodes.start_all()
        await until(nodes.replicas_are_equal)
        await service.expect_wakes(nodes.urls, wakes)


async def test_a_new_cluster_gets_the_wakes_of_a_backup(tmp_path):
    service, backup = Reminders(), tmp_path / "backup"
    async with cluster_in(tmp_path / "old") as (nodes, operator):
        wakes = await put_to_sleep(service, nodes, operator)
        assert (await operator.save_backup(backup)).wakes == len(wakes)
    async with cluster_in(tmp_path / "new", settings="") as (nodes, operator):
        await operator.restore_backup(backup)
        await until(nodes.replicas_are_equal)
        await service.expect_wakes(nodes.urls, wakes)
