"""`shardctl executor drain --zone` and `cordon --zone` apply to the executors of that zone.

`shardctl` runs a command line against a real node, in the test's own `namespace`, and returns its
exit `status`, stdout (`out`, `lines`, `rows` of words, `json`) and stderr (`err`). `new_executor`
creates a real executor there.
"""

import pytest

from shard_coordinator.cli import errors as cli_errors

pytestmark = pytest.mark.asyncio(loop_scope="session")
ZONE = "eu west/1"  # needs escaping in a URL


async def test_zone_is_drained_and_cordoned(shardctl, new_executor):
    async def run_on_zone(action, zone=ZONE):
        return await shardctl(f"executor {action} --zone '{zone}' --reason test")

    async def executors_with_status(status):
        return (await shardctl(f"executor list --status {status} -o name")).lines

    async with (
        new_executor("e1", zone=ZONE),
        new_executor("e2", zone="us"),
    ):
        await shardctl("shard declare a")
        assert (await shardctl("shard move a --to e1 --wait")).status == 0
        assert (await run_on_zone("drain --wait")).status == 0
        assert await executors_with_status("drained") == ["e1"]
        # Undraining the executor alone warns that the zone's drain remains.
        assert "still covers e1" in (await shardctl("executor undrain e1")).err
        undrained = await run_on_zone("undrain --wait")
        assert undrained.status == 0
        assert "warning" not in undrained.err
        await run_on_zone("cordon")
        assert await executors_with_status("cordoned") == ["e1"]
        await run_on_zone("uncordon")
        assert await executors_with_status("active") == ["e1", "e2"]

        mistyped = await run_on_zone("drain --wait", zone="US")
        assert mistyped.status == cli_errors.NOT_FOUND
        assert "no executor in zone 'US'; did you mean 'us'?" in mistyped.err
