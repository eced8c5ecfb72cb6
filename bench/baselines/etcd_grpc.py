"""Sends etcd writes and the equivalent of executor heartbeats, to compare it with the coordinator.

It uses gRPC, etcd's fastest interface. The requests for leases and keys are
encoded here, so that no generated protobuf code is needed.
"""

import json
from typing import Any, Final

COLUMN: Final = "etcd, gRPC"
PUT_METHOD: Final = "/etcdserverpb.KV/Put"
TRANSACTION_METHOD: Final = "/etcdserverpb.KV/Txn"
LEASE_S: Final = 600
"""Long enough that no lease expires during the benchmark."""

# Field numbers in the messages of etcd's `rpc.proto`.
GRANT_TTL: Final = 1
GRANT_LEASE_ID: Final = 2
KEEP_ALIVE_LEASE_ID: Final = 1
KEEP_ALIVE_RESPONSE_TTL: Final = 3
PUT_KEY: Final = 1
PUT_VALUE: Final = 2
PUT_LEASE_ID: Final = 3
RANGE_KEY: Final = 1
COMPARE_TARGET: Final = 2
COMPARE_KEY: Final = 3
COMPARE_CREATE_REVISION: Final = 5
OPERATION_RANGE: Final = 1
OPERATION_PUT: Final = 2
TRANSACTION_COMPARE: Final = 1
TRANSACTION_SUCCESS: Final = 2
TRANSACTION_FAILURE: Final = 3

TARGET_CREATE: Final = 1
"""The value of `COMPARE_TARGET` that selects the revision at which a key was created."""

# Protobuf's wire types.
_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2


class Executor:
    """Renews a lease, and stores its loads under that lease. etcd has no single call for both."""

    def __init__(self, channel: Any, lease_id: int, loads: dict[str, float]) -> None:
        """`channel` is a `grpc.aio.Channel`, and `lease_id` a positive number."""
        self._lease_id = lease_id
        self._grant_lease = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        open_keep_alive_stream = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        self._keep_alive_stream = open_keep_alive_stream()
        self._put = channel.unary_unary(PUT_METHOD)
        put_loads = encode_put(f"/executors/{lease_id}", loads)
        self._put_loads_request = put_loads + encode_field(PUT_LEASE_ID, lease_id)

    async def join(self) -> None:
        """Create the lease."""
        request = encode_field(GRANT_TTL, LEASE_S) + encode_field(GRANT_LEASE_ID, self._lease_id)
        await self._grant_lease(request)

    async def heartbeat(self, *, has_report: bool) -> bool:
        """Renew the lease, and store the loads if `has_report`. Return whether it was renewed."""
        await self._keep_alive_stream.write(encode_field(KEEP_ALIVE_LEASE_ID, self._lease_id))
        response = await self._keep_alive_stream.read()
        # A renewal resets the remaining time, so its response contains the full TTL.
        is_renewed = encode_field(KEEP_ALIVE_RESPONSE_TTL, LEASE_S) in response
        if has_report:
            await self._put(self._put_loads_request)
        return is_renewed


def encode_put(key: str, value: object) -> bytes:
    """Encode a request for `PUT_METHOD` that stores the value as JSON."""
    return encode_field(PUT_KEY, key.encode()) + encode_field(PUT_VALUE, json.dumps(value).encode())


def encode_create(key: str, value: object) -> bytes:
    """Encode a transaction that creates the key if it is missing, or else reads it."""
    is_missing = (
        encode_field(COMPARE_TARGET, TARGET_CREATE)
        + encode_field(COMPARE_KEY, key.encode())
        + encode_field(COMPARE_CREATE_REVISION, 0)
    )
    read = encode_field(OPERATION_RANGE, encode_field(RANGE_KEY, key.encode()))
    return (
        encode_field(TRANSACTION_COMPARE, is_missing)
        + encode_field(TRANSACTION_SUCCESS, encode_field(OPERATION_PUT, encode_put(key, value)))
        + encode_field(TRANSACTION_FAILURE, read)
    )


def encode_field(number: int, value: int | bytes) -> bytes:
    """Encode an integer or bytes as a protobuf field."""
    if isinstance(value, int):
        return _varint(number << 3 | _VARINT) + _varint(value)
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    """Encode 7 bits per byte, lowest first. The top bit says that another byte follows."""
    result = bytearray()
    while value > 0x7F:
        result.append(value & 0x7F | 0x80)
        value >>= 7
    result.append(value)
    return bytes(result)
