"""A service with wakes loses none while the nodes are upgraded from the last release."""

import pytest

from shard_coordinator import Operator
from tests.compat.released_programs import released_node_program
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.system.reminders import NAMESPACE, SETTINGS, WAIT_S, Reminders
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


async def test_shards_stay_awake_until_the_last_node_is_upgraded(
    tmp_path, processes, release_dir, caplog
):
    service, released = Reminders(), released_node_program(release_dir)
    async with (
        NodeProcesses(
            tmp_path, processes, has_journal=True, extra_settings=SETTINGS, program=released
        ) as nodes,
        Operator(nodes.urls, timeout_s=WAIT_S) as operator,
    ):
        async with service.executor(nodes.urls) as executor:
            await service.add(nodes.urls)
            await until(lambda: "a node is too old" in caplog.text)
            for name in nodes.names:
                await service.add(nodes.urls, count=2)
                assert {one.key async for one in operator.shards(NAMESPACE)} == service.keys
                await nodes.restart_as(name, COMPACTING_SERVER)
                if name == nodes.names[0]:
                    await nodes.make_leader(operator, name)
            wakes = await service.fall_asleep(operator, executor)
        for name in nodes.names:  # as in the next upgrade
            await nodes.restart_as(name, COMPACTING_SERVER)
        await until(nodes.replicas_are_equal)
        await service.expect_wakes(nodes.urls, wakes)
