"""Reports that another executor's process has exited."""

import pytest

from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_reported_exit_ends_the_lease_of_that_incarnation_only(api):
    ns = await api.namespace(lease_ttl_s=300)
    await api.join(ns, "e1")
    await api.post(f"{ns}/shards", {"keys": ["a"]})
    assert (await api.owner(ns, "a"))["executor"] == "e1"
    await api.join(ns, "e2")

    async def is_done(executor="e1", incarnation="e1-a"):
        path = f"{ns}/executors/{executor}?incarnation={incarnation}&exited=true"
        return {202: False, 204: True}[(await api.request("DELETE", path)).status]

    assert await is_done(incarnation="earlier")
    assert await is_done(executor="e9")
    assert (await api.heartbeat(ns, "e1", 2)).status == 200
    assert not await is_done()
    await until(is_done)
    assert (await api.owner(ns, "a"))["executor"] == "e2"
    assert [strike["kind"] for strike in (await api.get(f"{ns}/shards/a")).body["strikes"]] == [
        "crash"
    ]
