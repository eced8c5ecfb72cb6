"""A fake coordinator for tests of the kit's `Executor`, with responses that real nodes rarely give.

It takes the place of the executor's `Transport`, the object that sends its HTTP requests. It serves
the executor protocol from fields that a test sets, and records the requests. It decides nothing:
assignments change only when the test calls `assign`.
"""

import asyncio
import json
import random
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from shard_coordinator import Executor
from shard_coordinator.network.transport import Response, TransportFailed
from shard_coordinator.testing.virtual_time import VirtualTime
from tests.client.assignments import Assignment
from tests.client.callback_log import CallbackLog
from tests.client.transports import route_of
from tests.waiting import until

HEARTBEAT_INTERVAL_S = 0.01
LEASE_TTL_S = 10.0


class SkippableClock:
    """The lease clock: the event loop's time plus any skipped time."""

    def __init__(self, virtual_time: VirtualTime | None) -> None:
        self._now = time.monotonic if virtual_time is None else virtual_time.now
        self._skipped_s = 0.0

    def __call__(self) -> float:
        return self._now() + self._skipped_s

    def skip(self, seconds: float) -> None:
        """Advance the clock without running timers."""
        self._skipped_s += seconds


def error_response(status: int, reason: str, **extra: Any) -> Response:
    body = {"reason": reason, "status": status, "detail": reason, **extra}
    return Response(status, {}, json.dumps(body).encode())


class FakeCoordinator:
    """Responds to heartbeats, polls and acknowledgements as the test configures it."""

    def __init__(self, virtual_time: VirtualTime | None = None) -> None:
        self.clock = SkippableClock(virtual_time)
        self._assignments_changed = asyncio.Event()

        # What successful responses contain.
        self.cluster_id = "c1"
        self.revision = 1
        self.assignments: dict[str, Assignment] = {}
        self.lease_ttl_s = LEASE_TTL_S
        self.heartbeat_interval_s = HEARTBEAT_INTERVAL_S
        self.on_lease_loss = "stop"  # or "continue": shards keep running without a lease
        self.not_renewed: list[str] = []  # keys that renewals exclude from the lease
        self.flags: dict[str, bool] = {}  # further fields of a renewal

        # Faults. While an override is set, every such request gets that response.
        self.heartbeat_override: Response | None = None
        self.poll_override: Response | None = None
        self.ack_override: Response | None = None
        self.is_down = False  # refuse connections
        self.acks_to_drop = 0  # this many acknowledgements arrive, but get no response
        self.stale_poll_count = 0  # this many first polls get an empty set at revision 0
        self.heartbeat_delay_s = 0.0
        self.on_heartbeat: Callable[[], object] = lambda: None  # called as each one arrives

        # The requests so far: bodies of heartbeats and acks, and URLs of the others.
        self.heartbeats: list[dict[str, Any]] = []
        self.acks: list[dict[str, Any]] = []
        self.polls: list[str] = []
        self.deregistrations: list[str] = []

    def new_executor(self, callback_log: CallbackLog | None = None, **options: Any) -> Executor:
        """Create an executor that uses this transport and clock, and the same jitter every time."""
        name = options.pop("name", "e1")
        options.setdefault("rng", random.Random(name))
        callback_log = callback_log or CallbackLog()
        return callback_log.new_executor(
            ["http://fake"], "jobs", name, transport=self, clock=self.clock, **options
        )

    def assign(self, **assignments_by_key: Assignment) -> None:
        """Replace all assignments."""
        self.revision += 1
        self.assignments = assignments_by_key
        self._assignments_changed.set()

    async def wait_for_heartbeats(self, count: int) -> None:
        """Wait until `count` more heartbeats have arrived."""
        total = len(self.heartbeats) + count
        await until(lambda: len(self.heartbeats) >= total)

    async def wait_for_polls(self, count: int) -> None:
        """Wait until `count` more polls have arrived."""
        total = len(self.polls) + count
        await until(lambda: len(self.polls) >= total)

    async def request(
        self, method: str, url: str, *, body: bytes | None, **_options: Any
    ) -> Response:
        if self.is_down:
            raise TransportFailed("connection refused", was_sent=False)
        if method == "DELETE":
            self.deregistrations.append(url)
            return Response(204)
        if route_of(url) == "assignments":
            return await self._poll(url)
        if route_of(url) == "acks":
            return self._acknowledge(json.loads(body))
        return await self._heartbeat(json.loads(body))

    async def close(self) -> None:
        pass

    @property
    def _cursor(self) -> str:
        return f"{self.cluster_id}:{self.revision}"

    async def _heartbeat(self, heartbeat: dict[str, Any]) -> Response:
        self.heartbeats.append(heartbeat)
        self.on_heartbeat()
        await asyncio.sleep(self.heartbeat_delay_s)
        renewal = {
            "lease_ttl_s": self.lease_ttl_s,
            "heartbeat_interval_s": self.heartbeat_interval_s,
            "cursor": self._cursor,
            "on_lease_loss": self.on_lease_loss,
            "not_renewed": self.not_renewed,
            **self.flags,
        }
        return self.heartbeat_override or self._ok(renewal)

    def _acknowledge(self, acks: dict[str, Any]) -> Response:
        self.acks.append(acks)
        if self.acks_to_drop:
            self.acks_to_drop -= 1
            raise TransportFailed("no response", was_sent=True)
        return self.ack_override or self._ok({"cursor": self._cursor})

    async def _poll(self, url: str) -> Response:
        self.polls.append(url)
        if self.poll_override is not None:
            return self.poll_override
        if len(self.polls) <= self.stale_poll_count:
            return self._ok({"cursor": f"{self.cluster_id}:0", "assignments": []})
        # If the caller is up to date, wait for a change, as a long poll does.
        if f"after={quote(self._cursor)}&" in url:
            self._assignments_changed.clear()
            try:
                async with asyncio.timeout(0.1):
                    await self._assignments_changed.wait()
            except TimeoutError:
                return Response(304)
            if self.is_down:
                raise TransportFailed("connection lost", was_sent=True)
        assignments = [
            {"key": key, "epoch": epoch, "state": state}
            for key, (epoch, state) in self.assignments.items()
        ]
        return self._ok(
            {"cursor": self._cursor, "lease_ttl_s": self.lease_ttl_s, "assignments": assignments}
        )

    @staticmethod
    def _ok(body: Any) -> Response:
        return Response(200, {}, json.dumps(body).encode())
