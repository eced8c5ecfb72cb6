"""A fake coordinator `Transport`, for responses and timing that real nodes rarely produce.

It serves the executor protocol from fields that a test sets, and records the requests. It decides
nothing: assignments change only when the test calls `assign`.
"""

import asyncio
import json
import random
import time
from collections.abc import Callable
from typing import Any

from shard_coordinator import Executor
from shard_coordinator.testing.virtual_time import VirtualTime
from shard_coordinator.transport import Response, TransportFailed
from tests.client.callback_log import CallbackLog

INTERVAL_S = 0.01
TTL_S = 10.0
CLUSTER = "c1"


class Clock:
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
        self.clock = Clock(virtual_time)
        self.revision = 1
        self.entries: dict[str, tuple[int, str]] = {}
        self.ttl_s = TTL_S
        self.on_lease_loss = "stop"
        self.cluster = CLUSTER
        self.is_down = False  # refuse connections
        self.not_renewed: list[str] = []  # keys that renewals exclude from the lease
        self.heartbeats: list[dict[str, Any]] = []
        self.acks: list[dict[str, Any]] = []
        self.polls: list[str] = []  # URLs
        self.left: list[str] = []  # URLs of deregistrations
        self.heartbeat_error: Response | None = None
        self.acks_to_drop = 0  # so many acknowledgements arrive, but get no response
        self.ack_response: Response | None = None
        self.poll_error: Response | None = None
        self.polls_behind = 0  # so many first polls get an empty set at revision 0
        self.response_delay_s = 0.0  # heartbeat response delay
        self.on_heartbeat: Callable[[], object] = lambda: None
        self.changed = asyncio.Event()

    def assign(self, **entries: tuple[int, str]) -> None:
        """Replace all assignments, each given as key=(epoch, "run" | "prepare" | "release")."""
        self.revision += 1
        self.entries = entries
        self.changed.set()

    async def request(
        self, method: str, url: str, *, headers: Any, body: bytes | None, timeout_s: float
    ) -> Response:
        del headers, timeout_s
        if self.is_down:
            raise TransportFailed("nobody there", was_sent=False)
        route = url.split("?", maxsplit=1)[0].rsplit("/", maxsplit=1)[-1]
        if method == "DELETE":
            self.left.append(url)
            return Response(204)
        if route == "assignments":
            return await self._poll(url)
        payload = json.loads(body or b"{}")
        if route == "acks":
            self.acks.append(payload)
            if self.acks_to_drop:
                self.acks_to_drop -= 1
                raise TransportFailed("lost", was_sent=True)
            return self.ack_response or self._ok({"cursor": self._cursor})
        self.heartbeats.append(payload)
        self.on_heartbeat()
        await asyncio.sleep(self.response_delay_s)
        if self.heartbeat_error is not None:
            return self.heartbeat_error
        response = {
            "lease_ttl_s": self.ttl_s,
            "heartbeat_interval_s": INTERVAL_S,
            "cursor": self._cursor,
            "on_lease_loss": self.on_lease_loss,
            "not_renewed": self.not_renewed,
        }
        return self._ok(response)

    async def close(self) -> None:
        pass

    @property
    def _cursor(self) -> str:
        return f"{self.cluster}:{self.revision}"

    async def _poll(self, url: str) -> Response:
        self.polls.append(url)
        if self.poll_error is not None:
            return self.poll_error
        if len(self.polls) <= self.polls_behind:
            return self._ok({"cursor": f"{self.cluster}:0", "assignments": []})
        # The caller is up to date, so wait for a change, as a long poll does.
        if f"after={self.cluster}%3A{self.revision}&" in url:
            self.changed.clear()
            try:
                async with asyncio.timeout(0.1):
                    await self.changed.wait()
            except TimeoutError:
                return Response(304)
            if self.is_down:
                raise TransportFailed("gone meanwhile", was_sent=True)
        lines = [
            {"key": key, "epoch": epoch, "state": state}
            for key, (epoch, state) in self.entries.items()
        ]
        return self._ok({"cursor": self._cursor, "lease_ttl_s": self.ttl_s, "assignments": lines})

    @staticmethod
    def _ok(body: Any) -> Response:
        return Response(200, {}, json.dumps(body).encode())

    def executor(self, callback_log: CallbackLog | None = None, **options: Any) -> Executor:
        """Create an executor that uses this transport and clock, and the same jitter every time."""
        name = options.pop("name", "e1")
        options.setdefault("rng", random.Random(name))
        callback_log = callback_log or CallbackLog()
        return callback_log.new_executor(
            ["http://fake"], "jobs", name, transport=self, clock=self.clock, **options
        )
