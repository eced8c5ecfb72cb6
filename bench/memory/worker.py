"""A worker whose tenants keep rows in memory: `python -m bench.memory.worker SYSTEM`.

It appends each tenant's start and stop to the file `records` above its own folder, in the format of
`bench.tenants.ledger`. A tenant starts when it has loaded its rows.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

NAMESPACE: Final = "tenants"
HOSTS: Final = ("host1", "host2", "host3")
LIMIT_MIB: Final = 190
_SIZES_MIB: Final = (5, 20, 9, 16, 12, 13, 7, 18)
SIZE_MIB_BY_TENANT: Final = {
    f"tenant-{number:02}": _SIZES_MIB[number // len(HOSTS)] for number in range(24)
}
"""Every third tenant makes a share of 100 MiB."""
RECORDS_FILE: Final = "records"
HOT_FILE: Final = "hot"
"""While it exists, the tenants that it names have `HOT_LOAD`."""
USUAL_LOAD: Final = 0.02
HOT_LOAD: Final = 0.4
_ROWS_PER_MIB: Final = 1_400
_PAGE_S: Final = 0.02


def _record(event: str, key: str) -> None:
    with Path("..", RECORDS_FILE).open("a", encoding="utf-8") as records:
        records.write(f"{time.monotonic():.3f} {os.getpid()} {event} {key}\n")


def _load_of(key: str) -> float:
    hot = Path("..", HOT_FILE)
    return HOT_LOAD if hot.exists() and key in hot.read_text(encoding="utf-8") else USUAL_LOAD


async def run_tenant(key: str, report_load: Callable[[float], None]) -> None:
    """Load the rows in pages, as from a database, and keep them until cancelled."""
    rows: list[dict[str, object]] = []
    try:
        for _ in range(SIZE_MIB_BY_TENANT[key]):
            await asyncio.sleep(_PAGE_S)
            ids = range(len(rows), len(rows) + _ROWS_PER_MIB)
            rows += [{"id": row_id, "text": f"{row_id:450}"} for row_id in ids]
        _record("start", key)
        while True:
            report_load(_load_of(key))
            await asyncio.sleep(1)
    finally:
        _record("stop", key)
        rows.clear()  # the traceback of the cancellation would keep them


async def run_fixed_share(host: str) -> None:
    keys = list(SIZE_MIB_BY_TENANT)[HOSTS.index(host) :: len(HOSTS)]
    await asyncio.gather(*(run_tenant(key, lambda _: None) for key in keys))


async def run_executor(host: str, **options: Any) -> None:
    # Imported here, because the time and memory of that import are costs of our side only.
    from shard_coordinator import Executor, Shard

    executor = Executor(namespace=NAMESPACE, host=host, keys=list(SIZE_MIB_BY_TENANT), **options)

    @executor.task
    async def tenant(shard: Shard) -> None:
        await run_tenant(shard.key, shard.set_load)

    async with executor:
        await executor.run_until_signalled()


async def main(system: str, host: str) -> None:
    if system == "hashing":
        await run_fixed_share(host)
    elif system == "limit":
        await run_executor(host, memory_limit=f"{LIMIT_MIB}Mi")
    else:
        await run_executor(host)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], os.environ["HOST_NAME"]))
