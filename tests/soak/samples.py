"""Records a process's resource use in a file of JSON lines, and reads it back.

The soak test runs a cluster for a long time to find leaks. Each of its nodes records samples, and
the test then checks that they do not grow.
"""

import asyncio
import os
import sys
import time
from pathlib import Path

import msgspec

INTERVAL_S = 0.5


class Sample(msgspec.Struct, frozen=True):
    at: float
    """On the monotonic clock, which all processes share."""
    memory_mb: float
    blocks: int
    """Python's allocated blocks. Unlike resident memory, this excludes freed memory."""
    descriptors: int


def take_sample() -> Sample:
    _total_pages, resident_pages, *_ = Path("/proc/self/statm").read_text().split()
    return Sample(
        at=time.monotonic(),
        memory_mb=int(resident_pages) * os.sysconf("SC_PAGE_SIZE") / 1e6,
        blocks=sys.getallocatedblocks(),
        descriptors=sum(1 for _ in Path("/proc/self/fd").iterdir()),
    )


async def record_samples(path: Path) -> None:
    """Append samples of this process until cancelled."""
    with path.open("ab", buffering=0) as file:
        while True:
            file.write(msgspec.json.encode(take_sample()) + b"\n")
            await asyncio.sleep(INTERVAL_S)


def read_samples(path: Path) -> list[Sample]:
    """Return the samples so far, without a last line that is still being written."""
    if not path.exists():
        return []
    *lines, _incomplete = path.read_bytes().split(b"\n")
    return [msgspec.json.decode(line, type=Sample) for line in lines]
