"""Zone drains and cordons, from the command line to running executors."""

import pytest

from tests.client.fleet import CallbackLog

pytestmark = pytest.mark.asyncio(loop_scope="session")
ZONE = "eu west/1"


async def test_zone_is_drained_and_cordoned(shardctl, cluster, namespace):
    async def change(verb, *flags, zone=ZONE):
        return await shardctl("executor", verb, "--zone", zone, "--reason", "test", *flags)

    async def executors(status):
        return (await shardctl("executor", "list", "--status", status, "-o", "name")).lines

    async with (
        CallbackLog().executor(cluster.endpoints, namespace, "e1", zone=ZONE),
        CallbackLog().executor(cluster.endpoints, namespace, "e2", zone="us"),
    ):
        await shardctl("shard", "declare", "a")
        assert (await shardctl("shard", "move", "a", "--to", "e1", "--wait")).status == 0
        assert (await change("drain", "--wait")).status == 0
        assert await executors("drained") == ["e1"]
        assert "still covers e1" in (await shardctl("executor", "undrain", "e1")).err
        undrained = await change("undrain", "--wait")
        assert (undrained.status, "warning" in undrained.err) == (0, False)
        await change("cordon")
        assert await executors("cordoned") == ["e1"]
        await change("uncordon")
        assert await executors("active") == ["e1", "e2"]

        mistyped = await change("drain", "--wait", zone="US")
        assert mistyped.status == 3
        assert "no executor in zone 'US'; did you mean 'us'?" in mistyped.err
