"""Reads each of a web service's documents once, as a search engine does."""

import asyncio
import time
from pathlib import Path
from typing import Final, NamedTuple

from bench.web.servers import App, peak_resident_bytes, running_app
from tests.rig.web_servers import WAIT_S, run_servers

DOCUMENT_COUNT: Final = 150
DOCUMENTS_PER_S: Final = 8


class CrawlOutcome(NamedTuple):
    peak_mib: float
    slowest_s: float


async def crawl(folder: Path, system: str) -> CrawlOutcome:
    """Crawl one worker, which is never killed. Raises if a request fails."""
    key_prefix = None if system == "hashing" else "/documents/"
    app = App(f"crawl_app:{system}", key_prefix=key_prefix, package="bench.memory")
    latencies_s = []
    async with run_servers(folder) as launcher:
        launcher.endpoints = "local://"
        async with (
            running_app(launcher, app, workers=1) as server,
            server.connect_clients(1) as (client,),
            asyncio.timeout(3 * WAIT_S),
        ):
            for number in range(DOCUMENT_COUNT):
                sent_at = time.monotonic()
                await client.call("GET", f"/documents/document-{number}")
                latencies_s.append(time.monotonic() - sent_at)
                await asyncio.sleep(1 / DOCUMENTS_PER_S - latencies_s[-1])
            return CrawlOutcome(peak_resident_bytes(client.worker_pid) / 2**20, max(latencies_s))
