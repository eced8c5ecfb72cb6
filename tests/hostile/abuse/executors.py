"""Well-behaved executors that record their heartbeat latency.

The abuse benchmark (`python -m tests.hostile.abuse`) overloads a local cluster with bad requests,
and uses these executors to measure how well legitimate clients are still served. They only send
heartbeats, and run no shards.
"""

import asyncio
import ssl
import time
from dataclasses import dataclass, field
from typing import Any, Final

import aiohttp

EXECUTORS: Final = 40
SHARDS: Final = 20_000
"""In total; enough to make the routing table expensive to serve."""
HEARTBEAT_INTERVAL_S: Final = 0.25
"""How often each executor really sends. The policy asks for only one heartbeat in 2 s."""
LEASE_S: Final = 10.0
REQUEST_TIMEOUT_S: Final = 5.0


@dataclass(slots=True)
class HeartbeatLog:
    """The heartbeats of one phase of the run."""

    latencies_s: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


class HonestExecutors:
    """Forty executors of one namespace, on the leader."""

    def __init__(self, url: str, namespace: str, tls: ssl.SSLContext | None) -> None:
        self._namespace_url = f"{url}/v1/namespaces/{namespace}"
        self._log = HeartbeatLog()
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=tls or True),  # True is the default
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S),
        )
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Create the namespace, register the executors and wait until every shard is owned."""
        policy = {"lease_ttl_s": LEASE_S, "heartbeat_interval_s": 2, "initial_hold_s": 0}
        body = {"kind": "fixed", "shard_count": SHARDS, "policy": policy}
        async with self._session.put(self._namespace_url, json=body) as response:
            response.raise_for_status()
        for number in range(EXECUTORS):
            self._tasks.append(asyncio.create_task(self._send_heartbeats(number)))
        ends_at = time.monotonic() + 6 * LEASE_S
        while len(await self.owners()) < SHARDS:
            if time.monotonic() > ends_at:
                raise TimeoutError("not every shard was assigned")
            await asyncio.sleep(0.2)

    def take_heartbeat_log(self) -> HeartbeatLog:
        """Return the log so far, and start a new one."""
        log, self._log = self._log, HeartbeatLog()
        return log

    async def owners(self) -> dict[str, Any]:
        """Return the routing table, which is empty until assignment starts."""
        async with self._session.get(f"{self._namespace_url}/routing") as response:
            return dict((await response.json())["owners"]) if response.status == 200 else {}

    async def count_lost_executors(self) -> int:
        """Return how often the coordinator has reported an executor as lost or evicted."""
        url = f"{self._namespace_url}/events?kind=executor_lost,executor_evicted&limit=1000"
        async with self._session.get(url) as response:
            return len((await response.json())["events"])

    async def _send_heartbeats(self, number: int) -> None:
        await asyncio.sleep(HEARTBEAT_INTERVAL_S * number / EXECUTORS)
        has_joined, sequence, due = False, 0, time.monotonic()
        while True:
            sequence += 1
            body = {
                "incarnation": f"i-{number}",
                "sequence": sequence,
                "joining": not has_joined,
                "host": f"h{number}",
                "address": f"10.0.0.{number}:80",
            }
            sent_at = time.monotonic()
            try:
                url = f"{self._namespace_url}/executors/e{number}/heartbeat"
                async with self._session.post(url, json=body) as response:
                    content = await response.read()
                if response.status == 200:
                    has_joined = True
                else:
                    self._log.errors.append(f"{response.status} {content[:200]!r}")
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                self._log.errors.append(f"{type(error).__name__} {error}")
            self._log.latencies_s.append(time.monotonic() - sent_at)
            # Skip the missed intervals but keep this executor's offset from the others, or one
            # stall would synchronize all later heartbeats.
            late_s = time.monotonic() - due
            due += HEARTBEAT_INTERVAL_S * (1 + max(0, int(late_s / HEARTBEAT_INTERVAL_S)))
            await asyncio.sleep(due - time.monotonic())

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._session.close()
