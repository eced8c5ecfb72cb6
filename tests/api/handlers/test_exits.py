"""Reporting that an executor's process has exited, so that failover need not await its lease.

Another process sends the executor's DELETE with `exited=true`. `api` is a client of a real node,
and simulates the executors.
"""

import pytest

from tests.api.client import ApiClient
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

FAILOVER_PENDING = 202
GONE = 204  # also the status for an unknown incarnation


async def report_exit(api: ApiClient, ns_path: str, executor: str, incarnation: str) -> int:
    """Send the report, and return the status of the response."""
    path = f"{ns_path}/executors/{executor}?incarnation={incarnation}&exited=true"
    status = (await api.request("DELETE", path)).status
    assert status in {FAILOVER_PENDING, GONE}
    return status


async def test_a_reported_exit_ends_the_lease_of_that_incarnation_only(api: ApiClient):
    ns_path = await api.create_namespace(lease_ttl_s=300)
    await api.join(ns_path, "e1", incarnation="current")
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    await api.join(ns_path, "e2")

    # Reports about another incarnation or an unknown executor leave e1 alive.
    assert await report_exit(api, ns_path, "e1", incarnation="earlier") == GONE
    assert await report_exit(api, ns_path, "unknown", incarnation="current") == GONE
    assert (await api.heartbeat(ns_path, "e1", sequence=2, incarnation="current")).status == 200

    # A report about the current incarnation starts the failover, long before the lease ends.
    assert await report_exit(api, ns_path, "e1", incarnation="current") == FAILOVER_PENDING

    async def repeated_report_says_gone() -> bool:
        return await report_exit(api, ns_path, "e1", incarnation="current") == GONE

    await until(repeated_report_says_gone)
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    # The exit counts as a crash against the shard that was running.
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert [strike["kind"] for strike in shard["strikes"]] == ["crash"]
    # Operators look for a freeze or a network fault after an expiry.
    (event,) = (await api.get(f"{ns_path}/events?kind=executor_lost")).body["events"]
    assert (event["cause"], event["reason"]) == ("expired", "its process has exited")
    assert shard["why_here"].endswith("e1 was lost: its process has exited")
    assert "lease expired" not in str(shard["history"])
