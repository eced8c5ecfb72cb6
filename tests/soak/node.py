"""A node for the soak test, with small buffers, that records its resource use.

The soak test looks for leaks in a cluster that runs for a long time under continuous changes. This
node appends its use of memory and file descriptors to SAMPLES_FILE. On SIGUSR2 it collects garbage.

Run it as `python -m tests.soak.node SAMPLES_FILE NODE_OPTIONS...`. Normally a node keeps tens of
thousands each of events, owner changes and idempotency keys, about 15 MB in total. Under the soak
test's churn they take hours to fill, adding an expected 3 to 8 MB per hour. Here they hold a few
hundred entries and fill early, so any later growth is a leak. All nodes must use the same sizes, or
their states would diverge.
"""

import asyncio
import gc
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgpack

import coordinator.__main__ as product
from coordinator.api.server import relay
from coordinator.command import serve
from coordinator.consensus import ConsensusNode
from coordinator.core import state_machine
from coordinator.core.model import balance_series, events, ownership_history
from coordinator.core.state import namespace
from coordinator.node import Node
from coordinator.process import StartOptions
from tests.soak.samples import record_samples

BUFFER_ENTRIES = 256
"""Entries per buffer, filled by the initial writes and the first minutes of churn."""
LOG_ENTRIES = 200
"""Log entries per snapshot, about one snapshot every two minutes. The log grows by 1 kB per entry
until compaction, which would otherwise look like a leak of 8 MB per hour."""


class CompactingConsensus(ConsensusNode):
    """Compacts its log after `LOG_ENTRIES` entries."""

    def __init__(self, config, *args, **kwargs):
        super().__init__(replace(config, compaction_min_entries=LOG_ENTRIES), *args, **kwargs)


class SampledNode(Node):
    consensus_type = CompactingConsensus
    samples_path = Path()

    async def start(self):
        await super().start()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, gc.collect)
        self._sampling = asyncio.create_task(record_samples(self.samples_path))


def shrink_buffers():
    """Shrink every buffer that fills slowly. Call this before creating any state."""
    events.EVENTS_MAX = BUFFER_ENTRIES
    ownership_history.HISTORY_MAX = BUFFER_ENTRIES
    namespace.CLOSED_MAX = BUFFER_ENTRIES  # ended incarnations
    namespace.DEPARTED_MAX = BUFFER_ENTRIES  # their addresses
    state_machine.ONCE_MAX = BUFFER_ENTRIES  # idempotency keys
    balance_series.PAST_MAX = 4  # points of the balance history
    # The recent changes from which routers get deltas.
    namespace.ChangeRing = partial(namespace.ChangeRing, names_max=BUFFER_ENTRIES)
    # Each end of a relay stream reserves 1.3 MB. A node has up to four, by who has led since its
    # links were opened.
    relay.msgpack = SimpleNamespace(
        Packer=partial(msgpack.Packer, buf_size=4096),
        Unpacker=partial(msgpack.Unpacker, read_size=4096),
    )


if __name__ == "__main__":
    shrink_buffers()
    SampledNode.samples_path = Path(sys.argv.pop(1))
    # Make the ordinary entry point build a `SampledNode`.
    serve.StartOptions = partial(StartOptions, node_type=SampledNode)
    product.main()
