"""A coordinator node that records its event loop lag and resource use.

`python -m bench.scale.node SAMPLES ENTRIES NODE_OPTIONS...`. This is the full production node,
except that it compacts its log every ENTRIES entries so that a short run includes snapshots. It
appends a JSON `Sample` to SAMPLES every 0.5 s. Reading the state blocks the loop for about 50 us.
"""

import asyncio
import os
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

import coordinator.__main__ as product
from bench.scale.meter import probe
from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.node import Node
from coordinator.process import StartOptions

SAMPLE_EVERY_S: Final = 0.5
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class Change(msgspec.Struct, frozen=True, array_like=True):
    """The executor and unassigned shard counts from a given time on."""

    at: float
    executors: int
    unassigned: int


class Sample(msgspec.Struct, frozen=True):
    """A node's measurements over half a second."""

    at: float
    """On the machine's monotonic clock, which all processes share."""
    stalls_ms: list[float]
    """Event loop stalls in CPU time, omitting those below 0.1 ms."""
    walls_ms: list[float]
    """The same stalls in wall time, which includes other processes."""
    probes: int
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


class CompactingConsensus(ConsensusNode):
    """Compacts its log often."""

    entries = 0

    def __init__(self, config: ConsensusConfig, *rest: Any, **named: Any) -> None:
        super().__init__(replace(config, compaction_min_entries=self.entries), *rest, **named)


class SampledNode(Node):
    """A node that records measurements of itself."""

    consensus_type = CompactingConsensus
    samples = Path()

    async def start(self) -> None:
        await super().start()
        self._sampling = asyncio.create_task(self._sample())

    async def _sample(self) -> None:
        stalls: list[float] = []
        walls: list[float] = []
        changes: list[Change] = []
        probes, seen = 0, (-1, -1)
        due = time.monotonic() + SAMPLE_EVERY_S
        while True:
            late_ms, stall_ms = await probe()
            probes += 1
            if stall_ms > 0.1 or late_ms > 0.1:
                stalls.append(round(stall_ms, 2))
                walls.append(round(late_ms, 2))
            now = time.monotonic()
            held = self._held()
            if held != seen:
                seen = held
                changes.append(Change(round(now, 4), *held))
            if now >= due:
                due = now + SAMPLE_EVERY_S
                self._write(Sample(now, stalls, walls, probes, **self._figures(), changes=changes))
                stalls, walls, changes, probes = [], [], [], 0

    def _held(self) -> tuple[int, int]:
        spaces = self.store.state.namespaces.values()
        return sum(len(one.executors) for one in spaces), sum(len(one.placeable) for one in spaces)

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

    def _write(self, sample: Sample) -> None:
        with self.samples.open("ab") as file:
            file.write(msgspec.json.encode(sample) + b"\n")


def main(arguments: list[str]) -> None:
    """Run the coordinator with `SampledNode` in place of `Node`."""
    SampledNode.samples = Path(arguments[1])
    CompactingConsensus.entries = int(arguments[2])
    vars(product)["StartOptions"] = partial(StartOptions, node_type=SampledNode)
    sys.argv = [arguments[0], *arguments[3:]]
    product.main()


if __name__ == "__main__":
    main(sys.argv)
