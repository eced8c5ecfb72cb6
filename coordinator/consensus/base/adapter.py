"""Replace PySyncObj's clock, pickle module, node class and transport.

Importing this module patches PySyncObj process-wide. Its version is pinned, and contract tests
check every private name used here.
"""

import logging
import time
from collections.abc import Callable
from typing import Any, Final

import pysyncobj.serializer as _serializer
import pysyncobj.syncobj as _syncobj
from pysyncobj.config import FAIL_REASON, SERIALIZER_STATE
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from coordinator.consensus.base import codec
from shard_coordinator._support.log_throttle import LogThrottle

VERSION_EXPECTED: Final = "0.3.17"
if VERSION != VERSION_EXPECTED:  # pragma: no cover
    raise ImportError(f"PySyncObj {VERSION_EXPECTED} is required, found {VERSION}")

SUCCESS: Final[int] = FAIL_REASON.SUCCESS
DISCARDED: Final[int] = FAIL_REASON.DISCARDED
NOT_LEADER: Final[int] = FAIL_REASON.NOT_LEADER
UNKNOWN_OUTCOME: Final[int] = FAIL_REASON.UNKNOWN_OUTCOME
NOT_SERIALIZING: Final[int] = SERIALIZER_STATE.NOT_SERIALIZING
SERIALIZING: Final[int] = SERIALIZER_STATE.SERIALIZING
SERIALIZED: Final[int] = SERIALIZER_STATE.SUCCESS

REGULAR: Final = 0
NO_OP_ENTRY: Final = b"\x01"
FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2

Entry = tuple[bytes, int, int]
"""A log entry: (command, index, term)."""
ResultCallback = Callable[[Any, int], None]

logger = logging.getLogger("coordinator.consensus")


class _Clock:
    """PySyncObj's process-wide time source, set by the member that is running."""

    source: Callable[[], float] = staticmethod(time.monotonic)


def read_clock() -> float:
    """Return the time of the member that is running."""
    return _Clock.source()


def use_clock(source: Callable[[], float]) -> None:
    """Make PySyncObj read this clock until the next call."""
    _Clock.source = source


_syncobj.monotonicTime = read_clock
_syncobj.pickle = codec.PickleReplacement
_serializer.pickle = codec.PickleReplacement


class RateLimitFilter(logging.Filter):
    """Passes each log template once per `interval_s`, because PySyncObj logs on every tick."""

    def __init__(self, interval_s: float = 5.0) -> None:
        super().__init__()
        self._throttle = LogThrottle(interval_s)

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record should be logged."""
        return self._throttle.allows(time.monotonic(), record.msg)


logging.getLogger("pysyncobj.syncobj").addFilter(RateLimitFilter())


class Member(Node):  # type: ignore[misc]  # PySyncObj is untyped
    """A member's identity. Its hash is the same in every process, so simulations are repeatable."""

    def __init__(self, id: str, **kwargs: Any) -> None:
        super().__init__(id, **kwargs)
        self._hash: int = sum(self.id.encode())  # cached: used twice per entry and follower

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Node) and bool(self.id == other.id)


class CallbackTransport(Transport):  # type: ignore[misc]  # PySyncObj is untyped
    """A PySyncObj transport that passes outgoing messages to a callback."""

    def __init__(self, send: Callable[[str, codec.Message], bool]) -> None:
        super().__init__(None, None, ())
        self._send = send

    def send(self, node: Node, message: codec.Message) -> bool:
        """Queue a message. Return False if it was not queued."""
        return self._send(node.id, message)

    def addNode(self, node: Node) -> None:
        """Do nothing: PySyncObj's own membership changes are disabled."""

    def dropNode(self, node: Node) -> None:
        """Do nothing: PySyncObj's own membership changes are disabled."""

    def setOnReadonlyNodeConnectedCallback(self, callback: Callable[[Node], None]) -> None:
        """Keep the function that adds a connected peer whose replies PySyncObj does not count."""
        self.start_replicating = callback

    def setOnReadonlyNodeDisconnectedCallback(self, callback: Callable[[Node], None]) -> None:
        """Keep the function that removes such a peer."""
        self.stop_replicating = callback

    def destroy(self) -> None:
        """Do nothing: there are no resources to release."""

    @property
    def ready(self) -> bool:
        """Always True: this transport binds no socket."""
        return True

    def deliver(self, node: Node, message: codec.Message) -> None:
        """Pass a peer's message to PySyncObj."""
        self._onMessageReceived(node, message)

    def connect(self, node: Node) -> None:
        """Tell PySyncObj that a peer connected."""
        self._onNodeConnected(node)

    def disconnect(self, node: Node) -> None:
        """Tell PySyncObj that a peer disconnected."""
        self._onNodeDisconnected(node)
