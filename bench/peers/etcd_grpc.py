"""Sends etcd the equivalent of executor heartbeats, to compare its cost with the coordinator's.

It uses gRPC, etcd's fastest interface. The three messages are encoded here, so that no generated
protobuf code is needed. Their field numbers are those of etcd's `rpc.proto`.
"""

import json
from typing import Any, Final

LEASE_S: Final = 600
"""Long enough that no lease expires during the benchmark."""


class Executor:
    """Renews a lease, and stores its loads under that lease. etcd has no single call for both."""

    def __init__(self, channel: Any, lease_id: int, loads: dict[str, float]) -> None:
        """`channel` is a `grpc.aio.Channel`, and `lease_id` a positive number."""
        self._lease_id = lease_id
        self._grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        self._renewals = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")()
        self._put = channel.unary_unary("/etcdserverpb.KV/Put")
        key, value = f"/executors/{lease_id}".encode(), json.dumps(loads).encode()
        self._report = field(1, key) + field(2, value) + field(3, lease_id)  # a PutRequest

    async def join(self) -> None:
        """Create the lease."""
        await self._grant(field(1, LEASE_S) + field(2, self._lease_id))

    async def heartbeat(self, *, has_report: bool) -> bool:
        """Renew the lease, and store the loads if `has_report`. Return whether it was renewed."""
        await self._renewals.write(field(1, self._lease_id))
        # Field 3 of the response is the remaining TTL, which a renewal resets.
        is_renewed = field(3, LEASE_S) in await self._renewals.read()
        if has_report:
            await self._put(self._report)
        return is_renewed


def field(number: int, value: int | bytes) -> bytes:
    """Encode an integer or bytes as a protobuf field."""
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    return _varint(number << 3 | 2) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    result = bytearray()
    while value > 0x7F:
        result.append(value & 0x7F | 0x80)
        value >>= 7
    result.append(value)
    return bytes(result)
