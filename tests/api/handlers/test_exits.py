"""Reporting that an executor's process has exited, so that failover need not await its lease.

Another process sends the executor's DELETE with `exited=true`. The node responds with 202 while the
failover is pending, and with 204 once that incarnation is gone or if it is unknown. `api.join`
creates the incarnation `<executor>-a` on a real node.
"""

import pytest

from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_reported_exit_ends_the_lease_of_that_incarnation_only(api):
    ns_path = await api.create_namespace(lease_ttl_s=300)
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    await api.join(ns_path, "e2")

    async def report_exit_and_check_gone(executor="e1", incarnation="e1-a"):
        """Send the report, and return whether the incarnation is gone (204) or not yet (202)."""
        path = f"{ns_path}/executors/{executor}?incarnation={incarnation}&exited=true"
        return {202: False, 204: True}[(await api.request("DELETE", path)).status]

    # Reports about another incarnation or an unknown executor leave e1 alive.
    assert await report_exit_and_check_gone(incarnation="earlier")
    assert await report_exit_and_check_gone(executor="e9")
    assert (await api.heartbeat(ns_path, "e1", sequence=2)).status == 200

    # A report about the current incarnation starts the failover, long before the lease ends.
    assert not await report_exit_and_check_gone()
    await until(report_exit_and_check_gone)
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    # The exit counts as a crash against the shard that was running.
    assert [
        strike["kind"] for strike in (await api.get(f"{ns_path}/shards/a")).body["strikes"]
    ] == ["crash"]
