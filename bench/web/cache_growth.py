"""Measures by how much a worker grows for each byte of a `SqlStore`'s `max_bytes`."""

import asyncio
import time
from typing import Final

from bench.samples import Samples
from bench.web.cache_app import KINDS, VALUE_BYTES
from bench.web.client import require_consecutive_counts
from bench.web.servers import App, peak_resident_bytes, resident_bytes, running_app
from bench.web.sizes import Sizes
from bench.web.stores import wait_until_saved
from tests.rig.web_servers import WAIT_S, Servers

KEYS_PER_S: Final = 20
FILLS: Final = 2
"""The values add up to this many times `max_bytes`, so that the worker must drop some."""


async def measure(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Fill a new worker once for each kind of value and each limit."""
    for name, kind in KINDS.items():
        for max_mib in sizes.cache_sizes_mib:
            max_bytes = max_mib << 20
            before, peak = await _fill(launcher, name, max_bytes)
            samples.add(kind.label, f"{max_mib} MiB: peak", peak / 2**20, "MiB")
            growth = round((peak - before) / max_bytes, 1)
            samples.add(kind.label, f"{max_mib} MiB: growth ÷ `max_bytes`", growth)


async def _fill(launcher: Servers, kind: str, max_bytes: int) -> tuple[int, int]:
    """Return the worker's resident bytes before the first request, and at their peak."""
    variables = (("VALUE_KIND", kind), ("MAX_BYTES", str(max_bytes)))
    app = App("cache_app:cached_values", key_prefix="/count/", variables=variables)
    key_count = FILLS * max_bytes // VALUE_BYTES
    async with (
        running_app(launcher, app, workers=1) as server,
        server.connect_clients(1) as (client,),
        asyncio.timeout(key_count / KEYS_PER_S + 3 * WAIT_S),
    ):
        before, responses = resident_bytes(client.worker_pid), []
        for number in range(key_count):
            next_at = time.monotonic() + 1 / KEYS_PER_S
            responses.append(await client.increment(f"key-{number}"))
            await asyncio.sleep(next_at - time.monotonic())
        require_consecutive_counts(responses)
        await wait_until_saved(server.store, key_count)
        return before, peak_resident_bytes(client.worker_pid)
