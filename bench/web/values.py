"""Measures what many keys in memory cost one worker with a `SqlStore`."""

import asyncio
from typing import Final

import msgspec

from bench.samples import Samples
from bench.web.client import CounterClient, require_consecutive_counts
from bench.web.keys import CLIENT_COUNT, send_batch
from bench.web.servers import App, resident_bytes, running_app
from bench.web.sizes import Sizes
from bench.web.stores import wait_until_saved
from bench.web.value_app import Pauses
from tests.rig.web_servers import WAIT_S, Servers

SMALL_BYTES: Final = 100
KEPT_VALUE_BYTES: Final = (SMALL_BYTES, 5_000)
"""10,000 values of the larger size stay below the default `max_bytes`."""
_MEMORY_COLUMN: Final = "Worker's memory"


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


def _app(size_bytes: int) -> App:
    variables = (("VALUE_BYTES", str(size_bytes)),)
    return App("value_app:stored_values", key_prefix="/count/", variables=variables)


def _size_text(size_bytes: int) -> str:
    return f"{size_bytes / 1e3:g} KB" if size_bytes >= 1_000 else f"{size_bytes} bytes"
