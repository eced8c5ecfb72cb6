"""A coordinator node that records its event loop lag and resource use.

`python -m bench.scale.node NOTES ENTRIES NODE_OPTIONS...`. This is the full production node, except
that it compacts its log every ENTRIES entries so that a short run includes snapshots. It appends a
JSON `Note` to NOTES every 0.5 s. Reading the state blocks the loop for about 50 us.
"""

import asyncio
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

import coordinator.__main__ as product
from bench.scale.meter import look
from coordinator import process
from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.node import Node

NOTE_EVERY_S: Final = 0.5
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class Change(msgspec.Struct, frozen=True, array_like=True):
    """The executor and unassigned shard counts from a given time on."""

    at: float
    executors: int
    vacant: int


class Note(msgspec.Struct, frozen=True):
    """A node's measurements over half a second."""

    at: float
    """On the machine's monotonic clock, which all processes share."""
    stalls_ms: list[float]
    """Event loop stalls in CPU time, omitting those below 0.1 ms."""
    walls_ms: list[float]
    """The same stalls in wall time, which includes other processes."""
    looks: int
    """The number of event loop samples."""
    cpu_s: float
    """CPU time since the process started."""
    memory_mb: float
    blocks: int
    """Python's allocated blocks. Unlike resident memory, this excludes freed memory."""
    descriptors: int
    """Files and connections that are open."""
    is_leading: bool
    applied: int
    snapshot: int
    shards: int
    changes: list[Change]


class Often(ConsensusNode):
    """Compacts its log often."""

    entries = 0

    def __init__(self, config: ConsensusConfig, *rest: Any, **named: Any) -> None:
        super().__init__(replace(config, compaction_min_entries=self.entries), *rest, **named)


class NotedNode(Node):
    """A node that records measurements of itself."""

    consensus_type = Often
    notes = Path()

    async def start(self) -> None:
        await super().start()
        self._noting = asyncio.create_task(self._note())

    async def _note(self) -> None:
        stalls: list[float] = []
        walls: list[float] = []
        changes: list[Change] = []
        looks, seen = 0, (-1, -1)
        due = time.monotonic() + NOTE_EVERY_S
        while True:
            late_ms, stall_ms = await look()
            looks += 1
            if stall_ms > 0.1 or late_ms > 0.1:
                stalls.append(round(stall_ms, 2))
                walls.append(round(late_ms, 2))
            now = time.monotonic()
            held = self._held()
            if held != seen:
                seen = held
                changes.append(Change(round(now, 4), *held))
            if now >= due:
                due = now + NOTE_EVERY_S
                self._write(Note(now, stalls, walls, looks, **self._figures(), changes=changes))
                stalls, walls, changes, looks = [], [], [], 0

    def _held(self) -> tuple[int, int]:
        spaces = self.store.state.namespaces.values()
        return sum(len(one.executors) for one in spaces), sum(len(one.vacant) for one in spaces)

    def _figures(self) -> dict[str, Any]:
        status = self.consensus.status()
        resident = int(Path("/proc/self/statm").read_text().split()[1])
        return {
            "cpu_s": time.process_time(),
            "descriptors": sum(1 for _ in Path("/proc/self/fd").iterdir()),
            "memory_mb": resident * PAGE_BYTES / 1e6,
            "blocks": sys.getallocatedblocks(),
            "is_leading": self.leader.is_leading,
            "applied": status.applied_index,
            "snapshot": status.snapshot_index,
            "shards": sum(len(one.shards) for one in self.store.state.namespaces.values()),
        }

    def _write(self, note: Note) -> None:
        with self.notes.open("ab") as file:
            file.write(msgspec.json.encode(note) + b"\n")


def main(arguments: list[str]) -> None:
    """Run the coordinator with `NotedNode` in place of `Node`."""
    NotedNode.notes = Path(arguments[1])
    Often.entries = int(arguments[2])
    process.Node = NotedNode  # type: ignore[attr-defined]
    sys.argv = [arguments[0], *arguments[3:]]
    product.main()


if __name__ == "__main__":
    main(sys.argv)
