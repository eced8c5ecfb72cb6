"""Builds a long list for a response without blocking the event loop."""

import asyncio
from collections.abc import Iterator
from itertools import islice
from typing import Final

SLICE_ROWS: Final = 200
"""A row takes up to 0.1 ms."""


async def collect_in_slices[Row](rows: Iterator[Row]) -> list[Row]:
    """Return the rows, and let other tasks run in between. The state may change meanwhile."""
    result = [*islice(rows, SLICE_ROWS)]
    for row in rows:
        await asyncio.sleep(0)
        result += (row, *islice(rows, SLICE_ROWS))
    return result
