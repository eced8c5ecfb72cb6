"""An executor whose heartbeats a test sends one by one, to the node of its choice.

The tests of pauses and partitions use it to see whether a former leader still renews leases. The
kit's executor would switch to another node by itself.
"""

from typing import NamedTuple

import msgspec

HEARTBEAT_TIMEOUT_S = 5.0


class HeartbeatResult(NamedTuple):
    status: int
    term: int | None
    """The Raft term of the leader that acknowledged the heartbeat."""


class ManualExecutor:
    """`nodes` is the test's `NodeProcesses`, a cluster of real node processes."""

    def __init__(self, nodes, namespace="beats", executor="e1"):
        self._nodes = nodes
        self._namespace = namespace
        self._path = f"/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
        self._sequence = 0

    async def join(self, lease_s=60.0):
        """Create the namespace, join it as a new executor and return the leader's term."""
        leader = await self._nodes.wait_for_leader()
        status, body = await self._nodes.request(
            "PUT",
            f"{self._nodes.api_urls[leader]}/v1/namespaces/{self._namespace}",
            body={"kind": "open", "policy": {"lease_ttl_s": lease_s}},
            timeout_s=HEARTBEAT_TIMEOUT_S,
        )
        assert status == 201, body
        status, term = await self.send_heartbeat(leader, joining=True)
        assert status == 200
        return term

    async def send_heartbeat(self, node, *, joining=False, timeout_s=HEARTBEAT_TIMEOUT_S):
        """Send one heartbeat to the node of this name, without retries."""
        self._sequence += 1
        status, body = await self._nodes.request(
            "POST",
            self._nodes.api_urls[node] + self._path,
            body={
                "incarnation": "i1",
                "sequence": self._sequence,
                "joining": joining,
                "status": "active",
                "shards": {},
            },
            timeout_s=timeout_s,
        )
        return HeartbeatResult(status, msgspec.json.decode(body).get("term"))
