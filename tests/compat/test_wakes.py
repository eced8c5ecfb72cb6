"""A service with wakes loses none while the nodes are upgraded from the last release."""

import pytest

from shard_coordinator import Operator
from tests.compat.released_programs import released_node_program
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.system.reminders import SETTINGS, WAIT_S, Reminders, wakes_of
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


async def test_the_last_releases_wakes_outlast_the_upgrade(tmp_path, processes, release_dir):
    service, released = Reminders(), released_node_program(release_dir)
    async with (
        NodeProcesses(
            tmp_path, processes, has_journal=True, extra_settings=SETTINGS, program=released
        ) as nodes,
        Operator(nodes.urls, timeout_s=WAIT_S) as operator,
    ):
        async with service.executor(nodes.urls) as executor:
            await service.add(nodes.urls)
            for name in nodes.names[:-1]:  # keys also fall asleep under each upgraded leader
                await nodes.restart_as(name, COMPACTING_SERVER)
                await nodes.make_leader(operator, name)
                await service.add(nodes.urls, count=2)
            wakes = await service.fall_asleep(operator, executor)
        await until(nodes.replicas_are_equal)  # one of them is still the last release
        await nodes.restart_as(nodes.names[-1], COMPACTING_SERVER)
        await until(nodes.replicas_are_equal)
        await service.expect_wakes(nodes.urls, wakes)
        async with service.executor(nodes.urls, has_wakes=False):  # a rollback of the service
            service.starts.clear()
            await until(lambda: service.soon_keys <= set(service.starts), within_s=WAIT_S)

            async def all_sleep():
                return (await wakes_of(operator)).keys() == service.keys

            await until(all_sleep, within_s=WAIT_S)
        await until(nodes.replicas_are_equal)
