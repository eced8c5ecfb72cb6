"""What the requests and responses of one process have shown so far. Times are arguments."""

import math
from dataclasses import dataclass
from typing import Final

from coordinator.conformance.messages import Delivery, Kind, Request, Response
from coordinator.conformance.node import Json

_ORDINARY: Final = ("executor_not_found", "incarnation_closed", "stale_sequence")
"""A correct executor gets these errors too."""


@dataclass(frozen=True, slots=True)
class Moment:
    """A time after which a shard must not run."""

    at: float
    event: str
    """What had happened then, in words that follow "after"."""


class Traffic:
    """Follows what the executor sent, and what it was given."""

    def __init__(self) -> None:
        self.has_requests = False
        self.alive_at = -math.inf
        """When the last request arrived, other than another process's report of its exit."""
        self.executor = ""
        self.first_incarnation = ""
        self.has_rejoined = False
        self.renewal: Response | None = None
        """The node's last 200 for a heartbeat that the executor was given."""
        self.renewed_at = -math.inf
        """When that heartbeat arrived."""
        self.renewed_through = 0
        """The endpoint of that heartbeat."""
        self.first_set: Json = {}
        """The first assignment set that had a shard."""
        self.first_entries: dict[str, Json] = {}
        """Each shard's first entry in a set."""
        self.asked_to_release_at: dict[str, float] = {}
        self.acknowledged: dict[str, Moment] = {}
        self.deregistered: Moment | None = None
        self.rejection = ""
        """Describes the last request that the node found wrong."""

    def add_request(self, request: Request) -> None:
        """Note a request on its arrival, whether or not it will reach the node."""
        self.has_requests = True
        if "exited=" in request.target:
            return
        self.alive_at = request.received_at
        fields = request.fields
        if request.kind is Kind.HEARTBEAT:
            self.executor = request.executor
            incarnation = str(fields.get("incarnation", ""))
            self.first_incarnation = self.first_incarnation or incarnation
            self.has_rejoined |= incarnation != self.first_incarnation
        elif request.kind is Kind.ACKS:
            for kind in ("released", "failed"):
                moment = Moment(request.received_at, f"it had acknowledged `{kind}`")
                for key in _keys(fields.get(kind)):
                    self.acknowledged.setdefault(key, moment)
        elif request.kind is Kind.DEREGISTER and self.deregistered is None:
            self.deregistered = Moment(request.received_at, "it had deregistered")

    def add_response(self, request: Request, response: Response, now: float) -> None:
        """Note a response that is sent to the executor."""
        if not response.is_from_node or response.delivery is not Delivery.WHOLE:
            return
        fields = response.fields
        if response.status == 200 and request.kind is Kind.HEARTBEAT:
            self.renewal, self.renewed_at = response, request.received_at
            self.renewed_through = request.endpoint
        elif response.status == 200 and request.kind is Kind.POLL:
            if fields["assignments"] and not self.first_set:
                self.first_set = fields
            for entry in fields["assignments"]:
                self.first_entries.setdefault(entry["key"], entry)
                if entry["state"] == "release":
                    self.asked_to_release_at.setdefault(entry["key"], now)
        elif 400 <= response.status < 500 and fields.get("reason") not in _ORDINARY:
            path = request.target.partition("?")[0]
            self.rejection = (
                f"The node rejected its {request.method} {path} with {response.status}: "
                f"{fields.get('detail', '')}"
            )


def _keys(entries: object) -> list[str]:
    """Return the keys in a list of acknowledgements, which the node has not validated yet."""
    if not isinstance(entries, list):
        return []
    return [str(entry.get("key")) for entry in entries if isinstance(entry, dict)]
