"""Measures what a large value, and many keys in memory, cost one worker with a `SqlStore`."""

import asyncio
import time
from statistics import median
from typing import Final, NamedTuple

import msgspec

from bench.samples import Samples
from bench.web.client import CounterClient, CounterResponse, require_consecutive_counts
from bench.web.keys import CLIENT_COUNT, send_batch
from bench.web.servers import App, AppServer, resident_bytes, running_app, running_apps
from bench.web.sizes import Sizes
from bench.web.stores import wait_until_saved
from bench.web.value_app import Pauses
from tests.rig.cpu import cpu_s
from tests.rig.web_servers import WAIT_S, Servers

SMALL_BYTES: Final = 100
KEPT_VALUE_BYTES: Final = (SMALL_BYTES, 5_000)
"""10,000 values of the larger size stay below the default `max_bytes`."""
BETWEEN_REQUESTS_S: Final = 0.1
_KEY: Final = "value"
_MEMORY_COLUMN: Final = "Worker's memory"


class Case(NamedTuple):
    """One row of the table for a large value."""

    row: str
    server: AppServer
    is_change: bool


async def measure_large_value(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Use one key about ten times a second. Each kind of value has a server of its own."""
    size = sizes.large_value_bytes
    apps = [_app(SMALL_BYTES), _app(size), _app(size, has_nan=True)]
    async with running_apps(launcher, apps, workers=1) as (small, large, with_nan):
        # Neighbours use different servers, so that no case includes the last saves of another.
        cases = [
            Case(f"{_size_text(SMALL_BYTES)}: changed", small, is_change=True),
            Case(f"{_size_text(size)}: read", large, is_change=False),
            Case(f"{_size_text(size)} with one NaN: read", with_nan, is_change=False),
            Case(f"{_size_text(size)}: changed", large, is_change=True),
            Case(f"{_size_text(size)} with one NaN: changed", with_nan, is_change=True),
        ]
        changes: dict[AppServer, list[CounterResponse]] = {case.server: [] for case in cases}
        for server, responses in changes.items():
            async with asyncio.timeout(WAIT_S), server.connect_clients(1) as (client,):
                responses.append(await client.increment(_KEY))
            await wait_until_saved(server.store, 1)
        for _ in range(sizes.rounds):
            for case in cases:
                await _run_case(case, changes[case.server], sizes, samples)
        for responses in changes.values():
            require_consecutive_counts(responses)


async def _run_case(
    case: Case, changes: list[CounterResponse], sizes: Sizes, samples: Samples
) -> None:
    async def use_for(client: CounterClient, duration_s: float) -> list[float]:
        latencies_s, ends_at = [], time.monotonic() + duration_s
        while (began_at := time.monotonic()) < ends_at:
            if case.is_change:
                changes.append(await client.increment(_KEY))
            else:
                await client.call("GET", f"/count/{_KEY}")
            latencies_s.append(time.monotonic() - began_at)
            await asyncio.sleep(BETWEEN_REQUESTS_S)
        return latencies_s

    async with asyncio.timeout(WAIT_S), case.server.connect_clients(1) as (client,):
        pid = client.worker_pid
        await use_for(client, sizes.saves_s / 2)  # until the first serialisation is due
        await _read_pauses(client)
        cpu_before_s, began_at = cpu_s([pid]), time.monotonic()
        latencies_s = await use_for(client, sizes.paced_turn_s)
        pauses = await _read_pauses(client)
        percent = 100 * (cpu_s([pid]) - cpu_before_s) / (time.monotonic() - began_at)
    samples.add(case.row, "CPU, of one core", percent, "%")
    samples.add(case.row, "Longest block of the event loop", pauses.event_loop_s, "s")
    samples.add(case.row, "Latency, p50", median(latencies_s), "s")
    samples.add(case.row, _MEMORY_COLUMN, resident_bytes(pid) / 1e6, "MB")


async def measure_memory(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Fill a new worker with keys once for each size, and force a collection in each round."""
    count = sizes.kept_key_count
    for size in KEPT_VALUE_BYTES:
        async with (
            running_app(launcher, _app(size), workers=1) as server,
            server.connect_clients(CLIENT_COUNT) as clients,
            asyncio.timeout(3 * WAIT_S),
        ):
            if size == SMALL_BYTES:
                await _record_memory(clients[0], "No keys", sizes, samples)
            await _read_pauses(clients[0])
            batch = await send_batch(clients, (f"key-{n}" for n in range(count)))
            require_consecutive_counts(batch.responses)
            await wait_until_saved(server.store, count)
            row, pauses = f"{count:,} keys of {_size_text(size)}", await _read_pauses(clients[0])
            await _record_memory(clients[0], row, sizes, samples)
            samples.add(row, "Longest collection while filling", pauses.collection_s, "s")


async def _record_memory(client: CounterClient, row: str, sizes: Sizes, samples: Samples) -> None:
    samples.add(row, _MEMORY_COLUMN, resident_bytes(client.worker_pid) / 1e6, "MB")
    for _ in range(sizes.rounds):
        await _read_pauses(client)
        pauses = await _read_pauses(client, collect=True)
        samples.add(row, "Full garbage collection", pauses.collection_s, "s")


async def _read_pauses(client: CounterClient, *, collect: bool = False) -> Pauses:
    return msgspec.json.decode(await client.call("POST", f"/pauses?collect={collect}"), type=Pauses)


def _app(size_bytes: int, *, has_nan: bool = False) -> App:
    variables = {"VALUE_BYTES": str(size_bytes)} | ({"HAS_NAN": "1"} if has_nan else {})
    return App("value_app:stored_values", key_prefix="/count/", variables=tuple(variables.items()))


def _size_text(size_bytes: int) -> str:
    if size_bytes >= 1_000_000:
        return f"{size_bytes / 1e6:g} MB"
    return f"{size_bytes / 1e3:g} KB" if size_bytes >= 1_000 else f"{size_bytes} bytes"
