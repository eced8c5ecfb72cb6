"""Writes continuously to registers in a real cluster and validates the values read back.

Tests use this to detect lost writes and to measure how long writes are unavailable. A register is a
namespace that stores one number as the reason for pausing its balancer. Pausing is the cheapest
write, and the last write wins. Each register has one writer, which writes 1, 2, 3 and so on.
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

PAUSE_S: Final = 0.04
"""The delay after a response. Six writers make about 120 writes per second."""
RETRY_S: Final = 0.02
"""The delay before retrying on the next node. Six writers detect the end of an outage within a few
milliseconds."""
TIMEOUT_S: Final = 0.5
"""The timeout per attempt, so that a frozen node cannot block a writer."""
READ_TIMEOUT_S: Final = 5.0
DEFINITE_REFUSALS: Final = frozenset({"no_leader", "rate_limited", "recovering", "shutting_down"})
"""Errors that guarantee the write was not and will not be applied."""


class Problem(msgspec.Struct, frozen=True):
    """The reason in an error response."""

    reason: str = ""


class Paused(msgspec.Struct, frozen=True):
    """The part of the balance response that holds the register's value."""

    paused_reason: str


@dataclass(frozen=True, slots=True)
class Attempt:
    """One write attempt."""

    register: int
    number: int
    """The value that was written."""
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
class Register:
    """The history of possibly concurrent writes to one register."""

    name: str
    sent: int = 0
    """How many writes were sent, which is also the last value sent."""
    acknowledged: dict[int, float] = field(default_factory=dict)
    """Acknowledgement time by value."""
    refused: set[int] = field(default_factory=set)
    unknown: set[int] = field(default_factory=set)
    """Values whose write has an unknown outcome. They stay here for good, because a frozen node may
    forward such a write when it resumes."""
    newest: Attempt | None = None
    """The acknowledged write that started last."""

    def read_error(self, newest: Attempt | None, value: int) -> str | None:
        """Return the error, if any, in a value read after `newest` was acknowledged.

        A value is stale if its write completed before a later acknowledged write began.
        """
        if value in self.refused:
            return f"{self.name}: {value} was refused but was read back"
        acknowledged_at = self.acknowledged.get(value, -math.inf)
        if newest is not None and acknowledged_at < newest.began_at and value not in self.unknown:
            return f"{self.name}: {newest.number} was acknowledged but {value} was read"
        return None


class Registers:
    """Runs one writer per register, from `start` to `stop`."""

    def __init__(self, nodes: LocalNodes, count: int = 6, pause_s: float = PAUSE_S) -> None:
        self._nodes = nodes
        self._pause_s = pause_s
        self.registers = [Register(f"register-{number}") for number in range(count)]
        self.attempts: list[Attempt] = []
        self._writers: list[asyncio.Task[None]] = []
        self._waiting: list[tuple[float, asyncio.Future[Attempt]]] = []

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
        leader = self._nodes.api_urls[await self._nodes.wait_for_leader()]
        for register in self.registers:
            status, body = await self._nodes.request(
                "PUT",
                f"{leader}/v1/namespaces/{register.name}",
                body={"kind": "open"},
                timeout_s=READ_TIMEOUT_S,
            )
            if status not in {200, 201}:
                raise RuntimeError(f"no {register.name}: {status} {body!r}")
        self._writers = [
            asyncio.create_task(self._write_forever(number))
            for number in range(len(self.registers))
        ]

    async def stop(self) -> None:
        """Stop the writers and raise any exception from them."""
        writers, self._writers = self._writers, []
        for writer in writers:
            writer.cancel()
        for ended in await asyncio.gather(*writers, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended

    async def _write_forever(self, number: int) -> None:
        node_index = number  # writers start on different nodes and move to the next on an error
        names = self._nodes.names
        # With equal timeouts, writers blocked on a frozen node would retry together and quantize
        # the measured outage.
        timeout_s = TIMEOUT_S * (1.0 - number / len(self.registers) / 2)
        while True:
            attempt = await self.write(number, names[node_index % len(names)], timeout_s)
            if attempt.is_acknowledged:
                await asyncio.sleep(self._pause_s)
            else:
                node_index += 1
                await asyncio.sleep(RETRY_S)

    async def write(self, register_index: int, node: str, timeout_s: float = TIMEOUT_S) -> Attempt:
        """Write the next value to a register through one node, and record the outcome."""
        register = self.registers[register_index]
        register.sent += 1
        value = register.sent
        register.unknown.add(value)  # until a response arrives
        began_at = time.monotonic()
        status, reason = None, ""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
            status, body = await self._nodes.request(
                "POST",
                f"{self._nodes.api_urls[node]}/v1/namespaces/{register.name}/balance/pause",
                body={"reason": str(value)},
                timeout_s=timeout_s,
            )
            reason = "" if status == 200 else msgspec.json.decode(body, type=Problem).reason
        attempt = Attempt(register_index, value, node, began_at, time.monotonic(), status, reason)
        if attempt.is_acknowledged:
            register.unknown.discard(value)
            register.acknowledged[value] = attempt.ended_at
            if register.newest is None or register.newest.began_at < began_at:
                register.newest = attempt
        elif attempt.is_refused:
            register.unknown.discard(value)
            register.refused.add(value)
        self.attempts.append(attempt)
        self._notify(attempt)
        return attempt

    def _notify(self, attempt: Attempt) -> None:
        """Wake the callers of `wait_for_write_begun_after` that were waiting for this write."""
        if not attempt.is_acknowledged:
            return
        for since, future in self._waiting:
            if attempt.began_at >= since and not future.done():
                future.set_result(attempt)
        self._waiting = [pair for pair in self._waiting if not pair[1].done()]

    async def wait_for_write_begun_after(self, since: float, timeout_s: float) -> Attempt:
        """Return the first acknowledged write started after this `time.monotonic` value."""
        for attempt in self.attempts:
            if attempt.is_acknowledged and attempt.began_at >= since:
                return attempt
        future: asyncio.Future[Attempt] = asyncio.get_running_loop().create_future()
        self._waiting.append((since, future))
        async with asyncio.timeout(timeout_s):
            return await future

    async def find_consistency_errors(self) -> list[str]:
        """Read every register linearizably and report invalid values."""
        faults = []
        for register in self.registers:
            newest = register.newest
            value = await self._read(register.name)
            if (fault := register.read_error(newest, value)) is not None:
                faults.append(fault)
        return faults

    async def _read(self, name: str) -> int:
        end = time.monotonic() + READ_TIMEOUT_S
        while time.monotonic() < end:
            for url in self._nodes.urls:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError, OSError):
                    status, body = await self._nodes.request(
                        "GET",
                        f"{url}/v1/namespaces/{name}/balance?consistency=linearizable",
                        timeout_s=TIMEOUT_S,
                    )
                    if status == 200:
                        text = msgspec.json.decode(body, type=Paused).paused_reason
                        return int(text) if text else 0
            await asyncio.sleep(RETRY_S)
        raise TimeoutError(f"{name} cannot be read")
