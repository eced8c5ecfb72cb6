"""Builds and changes heartbeats, for tests that name a field wherever it is kept."""

from msgspec import structs

from coordinator.core.model.reports import HeartbeatRequest
from coordinator.core.tracking.heartbeat import Heartbeat


def _split(fields):
    own = {name: fields.pop(name) for name in Heartbeat.__struct_fields__ if name in fields}
    return own, fields


def new_heartbeat(**fields):
    """A heartbeat with these fields of `Heartbeat` and of its body."""
    own, of_body = _split(fields)
    return Heartbeat(body=HeartbeatRequest(**of_body), **own)


def with_fields(heartbeat, **fields):
    """A copy of the heartbeat, with changed fields of `Heartbeat` and of its body."""
    own, of_body = _split(fields)
    return structs.replace(heartbeat, body=structs.replace(heartbeat.body, **of_body), **own)
