"""Helpers for fault tests: read terms, send heartbeats and compare replicas."""

import asyncio

import msgspec

HEARTBEAT_TIMEOUT_S = 5.0


async def term_of(nodes, name):
    view = await nodes.cluster_view(name)
    assert view is not None, f"{name} does not answer"
    return view.term


async def replicas_are_equal(nodes):
    """Return whether all nodes have applied the same log index and hash to the same state."""
    views = await asyncio.gather(
        *[nodes.cluster_view(name, "?digest=true") for name in nodes.names]
    )
    if any(entry is None or entry.digest is None for entry in views):
        return False
    return len({(entry.applied_index, entry.digest) for entry in views}) == 1


class HeartbeatSender:
    """A manually driven executor that sends numbered heartbeats to any node."""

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
        status, term = await self.send(leader, joining=True)
        assert status == 200
        return term

    async def send(self, node, *, joining=False, timeout_s=HEARTBEAT_TIMEOUT_S):
        """Return a heartbeat's HTTP status and the term of the leader that acknowledged it."""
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
        return status, msgspec.json.decode(body).get("term")
