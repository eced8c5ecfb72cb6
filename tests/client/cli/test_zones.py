"""`shardctl executor drain --zone` and `cordon --zone` apply to the executors of that zone.

The `shardctl` fixture runs the command against a real node, in a namespace of the test's own.
"""

import pytest

from shard_coordinator.cli import errors as cli_errors
from tests.client.callback_log import CallbackLog

pytestmark = pytest.mark.asyncio(loop_scope="session")
ZONE = "eu west/1"  # needs escaping in a URL


async def test_zone_is_drained_and_cordoned(shardctl, cluster, namespace):
    async def run_on_zone(verb, *flags, zone=ZONE):
        return await shardctl("executor", verb, "--zone", zone, "--reason", "test", *flags)

    async def executors_with_status(status):
        return (await shardctl("executor", "list", "--status", status, "-o", "name")).lines

    async with (
        CallbackLog().new_executor(cluster.endpoints, namespace, "e1", zone=ZONE),
        CallbackLog().new_executor(cluster.endpoints, namespace, "e2", zone="us"),
    ):
        await shardctl("shard", "declare", "a")
        assert (await shardctl("shard", "move", "a", "--to", "e1", "--wait")).status == 0
        assert (await run_on_zone("drain", "--wait")).status == 0
        assert await executors_with_status("drained") == ["e1"]
        # Undraining the executor alone warns that the zone's drain remains.
        assert "still covers e1" in (await shardctl("executor", "undrain", "e1")).err
        undrained = await run_on_zone("undrain", "--wait")
        assert (undrained.status, "warning" in undrained.err) == (0, False)
        await run_on_zone("cordon")
        assert await executors_with_status("cordoned") == ["e1"]
        await run_on_zone("uncordon")
        assert await executors_with_status("active") == ["e1", "e2"]

        mistyped = await run_on_zone("drain", "--wait", zone="US")
        assert mistyped.status == cli_errors.NOT_FOUND
        assert "no executor in zone 'US'; did you mean 'us'?" in mistyped.err
