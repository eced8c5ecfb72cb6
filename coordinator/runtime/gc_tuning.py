"""Keeps garbage collection pauses short by freezing long-lived objects (`gc.freeze`).

A full collection scans every unfrozen object: 25 ms for the loaded modules, and 0.3 s for 8,000
connections (400,000 objects). So the survivors of each full collection are frozen. Records and
closed connections form no cycles, so reference counting still frees them.

Collection stays enabled because libraries do create cycles, and a frozen cycle would leak. Frozen
objects of foreign types are therefore counted. When there are many, and memory use exceeds what the
live objects explain, everything is unfrozen and scanned once.

The incremental collector of Python 3.14.0 to 3.14.4 never starts a full collection, so nothing
would be frozen, and its steps would take over 0.1 s. Freezing after such a step would freeze
garbage that it has not scanned. The tuner therefore starts a full collection that is overdue.
"""

import asyncio
import gc
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

YOUNG_GENERATION: Final = 1
"""The oldest generation of a partial collection, which takes under 1 ms."""
OVERDUE_AFTER: Final = 3
"""After so many partial collections in a row, a full one is overdue."""
FOREIGN_OBJECTS_MAX: Final = 300_000
"""Frozen foreign objects that trigger a memory check: about 30 MB of possible garbage."""
BLOCKS_PER_OBJECT: Final = 5
"""Memory blocks per long-lived object, such as a shard's record, key, epoch, load and log entry."""
OWN_PREFIX: Final = "coordinator."
"""Module prefix of the types that are assumed to form no cycles."""
PER_SHARD: Final = 1
"""Long-lived objects per shard: its record. Its load is an array element, not an object."""
PER_EXECUTOR: Final = 16
"""An estimate for an executor's record, lease, timers and last report."""
PER_NAMESPACE: Final = 4_000
"""A namespace's tables and trackers, and the points of its charts once they are full."""
PER_EVENT: Final = 2
"""An event and its text."""
PER_CONNECTION: Final = 64
"""Tracked objects per connection with a waiting request. Measured: about 50."""
THRESHOLDS: Final = (7_000, 0, 0)
"""Collect every 7,000 new objects, and fully every third time (20,000 objects, 15 ms). With
Python's default of 700, every leader step triggered a collection of 10 ms."""


def _is_foreign(kind: type) -> bool:
    """Whether the type is defined outside this package. Some types have no module name."""
    module: object = kind.__module__
    return not (isinstance(module, str) and module.startswith(OWN_PREFIX))


def _count_foreign(objects: list[object]) -> int:
    """Count foreign objects, testing each type only once."""
    return sum(count for kind, count in Counter(map(type, objects)).items() if _is_foreign(kind))


class GcTuner:
    """Freezes long-lived objects and reclaims frozen garbage.

    The collector is global, so this affects every node in the process.
    """

    def __init__(self, count_live: Callable[[], int] = lambda: 0) -> None:
        """`count_live` estimates the number of long-lived objects in use."""
        self._count_live = count_live
        self._foreign_count = 0
        """Foreign objects frozen since the last memory check."""
        self._startup_blocks = self._baseline_blocks = sys.getallocatedblocks()
        """The baseline is the number of allocated blocks after the last scan of all objects."""
        self._baseline_live = 0
        self._is_unfrozen = False
        """Whether the next full collection scans all objects."""
        self._partial_collections = 0
        """Those since the last full one."""

    def install(self, loop: asyncio.AbstractEventLoop) -> None:
        """Configure the collector. Call once, after loading and before serving requests."""
        gc.collect()
        gc.freeze()
        gc.collect()  # resets the survivor count, which would delay the next full collection
        gc.set_threshold(*THRESHOLDS)
        gc.callbacks.append(partial(self._on_collection, loop))

    def _on_collection(
        self, loop: asyncio.AbstractEventLoop, phase: str, info: Mapping[str, int]
    ) -> None:
        """Callback for `gc.callbacks`. It runs in any thread, and cannot start a collection."""
        if phase != "stop":
            return
        if info["generation"] > YOUNG_GENERATION:
            self._partial_collections = 0
            self._freeze_survivors()
            return
        self._partial_collections += 1
        if self._partial_collections == OVERDUE_AFTER and not loop.is_closed():
            loop.call_soon_threadsafe(gc.collect)

    def _freeze_survivors(self) -> None:
        """Freeze the survivors of a full collection, or unfreeze everything if memory leaks."""
        if self._is_unfrozen:
            self._is_unfrozen = False
            self._baseline_blocks, self._baseline_live = (
                sys.getallocatedblocks(),
                self._count_live(),
            )
            gc.freeze()
            return
        self._foreign_count += _count_foreign(gc.get_objects())
        gc.freeze()
        if self._foreign_count > FOREIGN_OBJECTS_MAX:
            self._foreign_count = 0
            if self._has_excess_memory():
                gc.unfreeze()
                self._is_unfrozen = True

    def _has_excess_memory(self) -> bool:
        """Whether more memory blocks are allocated than the live objects explain.

        Counting the frozen objects instead would take 0.2 s at a million shards.
        """
        live = self._count_live()
        expected = max(
            self._baseline_blocks + BLOCKS_PER_OBJECT * max(0, live - self._baseline_live),
            self._startup_blocks + BLOCKS_PER_OBJECT * live,  # charts fill long after a scan
        )
        return sys.getallocatedblocks() > expected + FOREIGN_OBJECTS_MAX
