"""The requests and responses that pass through the proxy."""

import contextlib
import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

import msgpack
import orjson

from coordinator.conformance.node import Json


class Kind(enum.Enum):
    """What a request is for."""

    HEARTBEAT = "heartbeat"
    POLL = "assignments"
    ACKS = "acks"
    DEREGISTER = "deregister"
    OTHER = "other"


class Delivery(enum.Enum):
    """How much of a response the executor gets."""

    WHOLE = enum.auto()
    HEADERS = enum.auto()
    CLOSED_CONNECTION = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request of the executor."""

    kind: Kind
    executor: str
    method: str
    target: str
    """The path and the query, as they were sent."""
    content_type: str
    body: bytes
    endpoint: int
    """The index of the URL to which it was sent."""
    received_at: float

    @property
    def fields(self) -> Json:
        """The body's fields."""
        return _decode(self.body)


@dataclass(frozen=True, slots=True)
class Response:
    """A response of the node, or one that the proxy makes up."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    is_from_node: bool = False
    delivery: Delivery = Delivery.WHOLE

    @property
    def fields(self) -> Json:
        """The body's fields."""
        return _decode(self.body)


def classify(method: str, path: str) -> tuple[Kind, str]:
    """Return the kind of a request, and the executor that its path names."""
    match path.split("/")[1:]:
        case ["v1", "namespaces", _, "executors", name] if method == "DELETE":
            return Kind.DEREGISTER, name
        case [
            "v1",
            "namespaces",
            _,
            "executors",
            name,
            "heartbeat" | "assignments" | "acks" as last,
        ]:
            return Kind(last), name
        case _:
            return Kind.OTHER, ""


def _decode(body: bytes) -> Json:
    """Return the fields of a JSON or MessagePack object. Any other body has none."""
    for decode in (orjson.loads, msgpack.unpackb):
        with contextlib.suppress(ValueError, TypeError):
            if isinstance(value := decode(body), dict):
                return value
    return {}
