"""Sends slow, oversized, long-polling and unread requests to a local cluster, all at once.

`python -m tests.hostile.abuse --seconds 30 [--json]`. The attackers connect to the leader of three
nodes while legitimate executors send it 160 heartbeats per second. Authentication is off, which
models a stolen token. Exits with 0 if heartbeats stay fast, leases, owners and the leader are kept,
memory and long polls stay bounded, and the connections are freed afterwards.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop

from tests.hostile.abuse.attackers import AttackConfig
from tests.hostile.abuse.executors import EXECUTORS, HeartbeatLog, HonestExecutors
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Measurement, percentile, print_measurements, print_progress

QUIET_S: Final = 5.0
"""How long heartbeats are measured before the attack, and again after it."""
P99_MAX_MS: Final = 250.0
"""The limit on the 99th percentile of heartbeat latency during the attack."""
MEMORY_MAX_MB: Final = 400.0
"""Allowed growth during the attack: about 40 KiB for each of 9,000 connections, plus the budget for
large responses (`[limits]`)."""
MEMORY_TLS_MAX_MB: Final = 800.0
"""TLS adds 25 KiB per connection, and 130 KiB more for each of the 2,000 that send at full rate."""
WAITERS_MAX: Final = 3_000
"""The nodes' limit on open long polls, which the attack exceeds."""
RECOVERY_S: Final = 30.0
"""How long the leader may take to free connections and long polls after the attack."""
LIMITS: Final = f"[limits]\nwatch_waiters = {WAITERS_MAX}\n"
NAMESPACE: Final = "honest"


@dataclass(frozen=True, slots=True)
class Usage:
    """A process's resident memory and its number of open file descriptors."""

    rss_mb: float
    files: int


def read_usage(pid: int) -> Usage:
    _total_pages, resident_pages, *_ = Path(f"/proc/{pid}/statm").read_text().split()
    return Usage(
        rss_mb=int(resident_pages) * os.sysconf("SC_PAGE_SIZE") / 1024**2,
        files=len(list(Path(f"/proc/{pid}/fd").iterdir())),
    )


async def sample_usage(pid: int, usages: list[Usage]) -> None:
    while True:
        usages.append(read_usage(pid))
        await asyncio.sleep(0.2)


async def count_long_polls(nodes: Nodes, url: str) -> float:
    """Return the number of open long polls from the node's metrics."""
    _, output = await nodes.request("GET", f"{url}/metrics", timeout_s=RECOVERY_S)
    for line in output.decode().splitlines():
        if line.startswith("shard_coordinator_watch_waiters "):
            return float(line.split()[1])
    raise RuntimeError(f"{url}/metrics has no count of long polls")


async def seconds_until(condition: Callable[[], Any], timeout_s: float) -> float | None:
    """Return the seconds until the condition holds, or None on timeout."""
    started_at = time.monotonic()
    while time.monotonic() - started_at < timeout_s:
        if await condition():
            return time.monotonic() - started_at
        await asyncio.sleep(0.1)
    return None


async def measure(
    arguments: argparse.Namespace, folder: Path
) -> tuple[list[Measurement], dict[str, Any]]:
    """Measure the leader before, during and after the attack. Return figures and a summary."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes, has_tls=arguments.tls, extra_settings=LIMITS)
        await nodes.start_all()
        leader = await nodes.wait_for_leader()
        url, pid = nodes.api_urls[leader], processes.running[leader].pid
        executors = HonestExecutors(url, NAMESPACE, nodes.tls)
        try:
            await executors.start()
            executors.take_heartbeat_log()  # discard the heartbeats so far
            await asyncio.sleep(QUIET_S)
            before, initial_usage = executors.take_heartbeat_log(), read_usage(pid)
            owners = await executors.owners()
            print_progress("executors are running; starting the attack")
            usages: list[Usage] = []
            watching = asyncio.create_task(sample_usage(pid, usages))
            outcomes = await run_attackers(arguments, url, nodes.ca_file, processes, folder)
            during = executors.take_heartbeat_log()
            watching.cancel()

            async def has_released_resources() -> bool:
                # Each executor keeps one extra connection that it opened while responses were slow.
                return (
                    read_usage(pid).files <= initial_usage.files + EXECUTORS
                    and await count_long_polls(nodes, url) == 0
                )

            recovered_s = await seconds_until(has_released_resources, RECOVERY_S)
            executors.take_heartbeat_log()  # discard the heartbeats so far
            await asyncio.sleep(QUIET_S)
            after, final_usage = executors.take_heartbeat_log(), read_usage(pid)
            lost = await executors.count_lost_executors()
            waiting = await count_long_polls(nodes, url)
            has_same_owners = await executors.owners() == owners
            still_leads = await nodes.wait_for_leader() == leader
        finally:
            await executors.stop()
            await nodes.close_connections()
    peak = max(usages, key=lambda usage: usage.rss_mb)
    rows = [
        *latency_rows("before", before),
        *latency_rows("during", during),
        *latency_rows("after", after),
        Measurement("memory_before", initial_usage.rss_mb, "MB"),
        Measurement("memory_most", peak.rss_mb, "MB"),
        Measurement("memory_after", final_usage.rss_mb, "MB"),
        Measurement("files_most", max(usage.files for usage in usages), "descriptors"),
        Measurement("files_before", initial_usage.files, "descriptors"),
        Measurement("files_after", final_usage.files, "descriptors"),
        Measurement("waiters_after", waiting, "long polls"),
        Measurement("recovery", -1.0 if recovered_s is None else recovered_s, "s"),
    ]
    memory_max_mb = MEMORY_TLS_MAX_MB if arguments.tls else MEMORY_MAX_MB
    p99_ms = percentile(sorted(during.latencies_s), 0.99) * 1e3
    # Each target, under the message that reports a miss.
    targets = {
        f"p99 of heartbeats {p99_ms:.0f} ms": p99_ms < P99_MAX_MS,
        f"{lost} leases lost": lost == 0,
        "shards moved": has_same_owners,
        "the leader changed": still_leads,
        "connections or long polls leaked": recovered_s is not None,
        "too much memory": peak.rss_mb - initial_usage.rss_mb < memory_max_mb,
        "long polls were not limited": outcomes.get("waiter_429", 0) > 0,
    }
    failed = [message for message, is_met in targets.items() if not is_met]
    failed += during.errors[:5] + _logged_errors(folder, nodes.names)
    summary = {
        "heartbeat_p99_ms": round(p99_ms, 1),
        "heartbeats": len(during.latencies_s),
        "heartbeats_failed": len(during.errors),
        "leases_lost": lost,
        "memory_grown_mb": round(peak.rss_mb - initial_usage.rss_mb, 1),
        "memory_bound_mb": memory_max_mb,
        "recovered_s": recovered_s,
        "attackers": outcomes,
        "cores": os.cpu_count(),
        "load_average": round(os.getloadavg()[0], 1),
        "failed": failed,
    }
    return rows, summary


async def run_attackers(
    arguments: argparse.Namespace, url: str, ca: str, processes: Processes, folder: Path
) -> dict[str, int]:
    """Run all attackers at once, and count their outcomes by kind and status, as "waiter_429"."""
    config = AttackConfig(
        port=int(url.rpartition(":")[2]),
        namespace=NAMESPACE,
        seconds=arguments.seconds,
        slow_headers=arguments.slow // 2,
        slow_bodies=arguments.slow - arguments.slow // 2,
        oversized=arguments.oversized,
        waiters=arguments.waiters,
        unread=arguments.unread,
        ca=ca,
    )
    path = folder / "attack.json"
    path.write_bytes(msgspec.json.encode(config))
    argv = [sys.executable, "-m", "tests.hostile.abuse.attackers", str(path)]
    started = await processes.start("attackers", argv, has_output=True)
    assert started.stdout is not None
    async with asyncio.timeout(arguments.seconds + 60):
        output = await started.stdout.read()
    await processes.close_stdin_and_wait("attackers", 10.0)
    outcomes: dict[str, int] = json.loads(output)
    return outcomes


def latency_rows(when: str, log: HeartbeatLog) -> list[Measurement]:
    """The median and 99th percentile of heartbeat latency in one phase of the run."""
    ordered = sorted(log.latencies_s)
    return [
        Measurement(f"heartbeat_p{name}_{when}", percentile(ordered, share) * 1e3, "ms")
        for name, share in (("50", 0.5), ("99", 0.99))
    ]


def _logged_errors(folder: Path, names: list[str]) -> list[str]:
    return [
        line
        for name in names
        for line in (folder / f"{name}.log").read_text(errors="replace").splitlines()
        if "Traceback" in line or " CRITICAL " in line or "request_failed" in line
    ][:5]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.hostile.abuse", description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0, help="attack duration (30)")
    parser.add_argument(
        "--slow",
        type=int,
        default=2_000,
        help="slow clients: half in headers, half in bodies (2000)",
    )
    parser.add_argument(
        "--oversized", type=int, default=2_000, help="concurrent oversized bodies (2000)"
    )
    parser.add_argument(
        "--waiters", type=int, default=4_000, help="long polls, against a limit of 3000 (4000)"
    )
    parser.add_argument("--unread", type=int, default=200, help="clients that never read (200)")
    parser.add_argument("--tls", action="store_true", help="serve the API over TLS")
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument("--keep", type=Path, help="keep logs in this directory")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = arguments.keep or Path(scratch)
        folder.mkdir(parents=True, exist_ok=True)
        rows, summary = uvloop.run(measure(arguments, folder))
    print_measurements(rows, summary, as_json=arguments.json)
    return 1 if summary["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
