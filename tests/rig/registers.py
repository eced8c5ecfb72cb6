"""Writes continuously to a real cluster, to detect lost writes and to time outages.

A *register* is one replicated number. It is stored as the reason for pausing the balancer of a
namespace, because that is the cheapest write and the last one wins. Each register has one writer,
which writes 1, 2, 3 and so on. Reading it back shows whether an acknowledged write was lost, or a
refused one applied.

The system tests of partitions and pauses use it, and so does the failover benchmark. An outage ends
with the write that `wait_for_write_begun_after` returns for the time of the fault. A *frozen* node
is one whose process is paused.
"""

import asyncio
import contextlib
import math
import time
from dataclasses import dataclass, field
from types import TracebackType
from typing import Final, Self

import aiohttp
import msgspec

from coordinator.demo.nodes import LocalNodes

BETWEEN_WRITES_S: Final = 0.04
"""Six writers make about 120 writes per second."""
RETRY_DELAY_S: Final = 0.02
"""The delay before retrying on the next node. Six writers detect the end of an outage within a few
milliseconds."""
ATTEMPT_TIMEOUT_S: Final = 0.5
"""The timeout per attempt, so that a frozen node cannot block a writer."""
READ_TIMEOUT_S: Final = 5.0
DEFINITE_REFUSALS: Final = frozenset({"no_leader", "rate_limited", "recovering", "shutting_down"})
"""Errors that guarantee the write was not and will not be applied."""


class ErrorResponse(msgspec.Struct, frozen=True):
    """The part of an error response that names the error."""

    reason: str = ""


class BalanceResponse(msgspec.Struct, frozen=True):
    """The part of the balance response that holds the register's value."""

    paused_reason: str


@dataclass(frozen=True, slots=True)
class Attempt:
    """One write attempt."""

    register_index: int
    value: int
    node: str
    began_at: float
    ended_at: float
    status: int | None
    """None without a response: the write may have been applied, or may be applied later."""
    reason: str = ""

    @property
    def is_acknowledged(self) -> bool:
        """Whether the write was confirmed."""
        return self.status == 200

    @property
    def is_refused(self) -> bool:
        """Whether the write was definitely rejected."""
        return self.reason in DEFINITE_REFUSALS


@dataclass(slots=True)
class RegisterHistory:
    """The history of possibly concurrent writes to one register."""

    name: str
    last_value_sent: int = 0
    acknowledged_at_by_value: dict[int, float] = field(default_factory=dict)
    refused_values: set[int] = field(default_factory=set)
    unknown_values: set[int] = field(default_factory=set)
    """Values whose write has an unknown outcome. They stay here for good, because a frozen node may
    forward such a write when it resumes."""
    newest_write: Attempt | None = None
    """The acknowledged write that started last."""

    def error_in_read(self, newest_write: Attempt | None, value: int) -> str | None:
        """Return the error, if any, in a value read after `newest_write` was acknowledged.

        A value is stale if its write completed before a later acknowledged write began.
        """
        if value in self.refused_values:
            return f"{self.name}: {value} was refused but was read back"
        if newest_write is None or value in self.unknown_values:
            return None
        # The initial value 0 was never written, so it is older than every write.
        acknowledged_at = self.acknowledged_at_by_value.get(value, -math.inf)
        if acknowledged_at < newest_write.began_at:
            return f"{self.name}: {newest_write.value} was acknowledged but {value} was read"
        return None

    def record(self, attempt: Attempt) -> None:
        """Record the outcome of a write, whose value has been in `unknown_values` until now."""
        if attempt.is_acknowledged:
            self.unknown_values.discard(attempt.value)
            self.acknowledged_at_by_value[attempt.value] = attempt.ended_at
            if self.newest_write is None or self.newest_write.began_at < attempt.began_at:
                self.newest_write = attempt
        elif attempt.is_refused:
            self.unknown_values.discard(attempt.value)
            self.refused_values.add(attempt.value)


class Registers:
    """Runs one writer per register, from `start` to `stop`."""

    def __init__(
        self, nodes: LocalNodes, count: int = 6, pause_s: float = BETWEEN_WRITES_S
    ) -> None:
        self._nodes = nodes
        self._pause_s = pause_s
        self.histories = [RegisterHistory(f"register-{number}") for number in range(count)]
        self.attempts: list[Attempt] = []
        self._writers: list[asyncio.Task[None]] = []
        self._waiters: list[tuple[float, asyncio.Future[Attempt]]] = []
        """Each future waits for an acknowledged write that began at or after its time."""

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.stop()

    async def start(self) -> None:
        """Create the registers and start writing."""
        leader_url = self._nodes.api_urls[await self._nodes.wait_for_leader()]
        for register in self.histories:
            status, body = await self._nodes.request(
                "PUT",
                f"{leader_url}/v1/namespaces/{register.name}",
                body={"kind": "open"},
                timeout_s=READ_TIMEOUT_S,
            )
            if status not in {200, 201}:
                raise RuntimeError(f"cannot create {register.name}: {status} {body!r}")
        self._writers = [
            asyncio.create_task(self._write_forever(index)) for index in range(len(self.histories))
        ]

    async def stop(self) -> None:
        """Stop the writers and raise any exception from them."""
        writers, self._writers = self._writers, []
        for writer in writers:
            writer.cancel()
        for outcome in await asyncio.gather(*writers, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    async def _write_forever(self, register_index: int) -> None:
        names = self._nodes.names
        # Writers start on different nodes, and move to the next on an error.
        node_index = register_index
        # Their timeouts are spread between half of the maximum and all of it. With equal ones,
        # writers blocked on a frozen node would retry together and coarsen the measured outage.
        timeout_s = ATTEMPT_TIMEOUT_S * (1.0 - register_index / len(self.histories) / 2)
        while True:
            attempt = await self.write(register_index, names[node_index % len(names)], timeout_s)
            if attempt.is_acknowledged:
                await asyncio.sleep(self._pause_s)
            else:
                node_index += 1
                await asyncio.sleep(RETRY_DELAY_S)

    async def write(
        self, register_index: int, node: str, timeout_s: float = ATTEMPT_TIMEOUT_S
    ) -> Attempt:
        """Write the next value to a register through one node, and record the outcome."""
        register = self.histories[register_index]
        register.last_value_sent += 1
        value = register.last_value_sent
        register.unknown_values.add(value)  # until a response arrives
        began_at = time.monotonic()
        status, reason = None, ""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
            status, body = await self._nodes.request(
                "POST",
                f"{self._nodes.api_urls[node]}/v1/namespaces/{register.name}/balance/pause",
                body={"reason": str(value)},
                timeout_s=timeout_s,
            )
            reason = "" if status == 200 else msgspec.json.decode(body, type=ErrorResponse).reason
        attempt = Attempt(register_index, value, node, began_at, time.monotonic(), status, reason)
        register.record(attempt)
        self.attempts.append(attempt)
        self._wake_waiters(attempt)
        return attempt

    def _wake_waiters(self, attempt: Attempt) -> None:
        """Wake the callers of `wait_for_write_begun_after` that were waiting for this write."""
        if not attempt.is_acknowledged:
            return
        for since, future in self._waiters:
            if attempt.began_at >= since and not future.done():
                future.set_result(attempt)
        self._waiters = [(since, future) for since, future in self._waiters if not future.done()]

    async def wait_for_write_begun_after(self, since: float, timeout_s: float) -> Attempt:
        """Return the first acknowledged write started after this `time.monotonic` value."""
        for attempt in self.attempts:
            if attempt.is_acknowledged and attempt.began_at >= since:
                return attempt
        future: asyncio.Future[Attempt] = asyncio.get_running_loop().create_future()
        self._waiters.append((since, future))
        async with asyncio.timeout(timeout_s):
            return await future

    async def find_consistency_errors(self) -> list[str]:
        """Read every register linearizably and report invalid values."""
        errors = []
        for register in self.histories:
            newest_write = register.newest_write  # a newer one may be acknowledged during the read
            value = await self._read(register.name)
            if (error := register.error_in_read(newest_write, value)) is not None:
                errors.append(error)
        return errors

    async def _read(self, name: str) -> int:
        deadline = time.monotonic() + READ_TIMEOUT_S
        while time.monotonic() < deadline:
            for url in self._nodes.urls:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                    status, body = await self._nodes.request(
                        "GET",
                        f"{url}/v1/namespaces/{name}/balance?consistency=linearizable",
                        timeout_s=ATTEMPT_TIMEOUT_S,
                    )
                    if status == 200:
                        text = msgspec.json.decode(body, type=BalanceResponse).paused_reason
                        return int(text) if text else 0
            await asyncio.sleep(RETRY_DELAY_S)
        raise TimeoutError(f"{name} cannot be read")
