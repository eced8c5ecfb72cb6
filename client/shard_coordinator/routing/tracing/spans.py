"""The record of one side of a call, and what a tracing library does with it."""

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, Protocol

SYSTEM: Final = "shard_coordinator"
LINK: Final = "link"  # the header with which a message names the span that has sent it


@dataclass(slots=True)
class Span:
    """One side of a call. The fields with a default are set before it ends."""

    name: str
    key: str
    headers: dict[str, str]
    """The caller's trace. The client side fills it, and the server side reads it."""
    status: str = "CANCELLED"
    failure: str = ""  # its type, if the call counts as an error on this side
    crash: Exception | None = None  # an error of the handler that its method does not declare

    @property
    def attributes(self) -> dict[str, str]:
        """Those of OpenTelemetry's conventions for RPC, and the key."""
        return {"rpc.system.name": SYSTEM, "rpc.method": self.name, f"{SYSTEM}.shard": self.key}

    @property
    def results(self) -> dict[str, str]:
        """The further attributes of a call that has ended."""
        status = {"rpc.status_code": self.status}
        return status | {"error.type": self.failure} if self.failure else status


class Library(Protocol):
    """A tracing library. Its context managers are shown no errors."""

    def client(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its caller."""

    def server(self, span: Span) -> AbstractContextManager[object]:
        """Trace a call at its owner, in the caller's trace."""

    def step(self, name: str) -> AbstractContextManager[object]:
        """Trace a part of the current span."""
