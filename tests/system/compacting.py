"""The regular server, except that it compacts its log every few hundred entries.

The tests that kill or upgrade nodes under load run it, so that even a few seconds of writes cause
snapshots, log truncation and snapshot installs.
"""

from functools import partial

import coordinator.node
from coordinator.__main__ import main
from coordinator.consensus import ConsensusConfig

COMPACTION_ENTRIES = 300

if __name__ == "__main__":
    coordinator.node.ConsensusConfig = partial(
        ConsensusConfig, compaction_min_entries=COMPACTION_ENTRIES
    )
    main()
