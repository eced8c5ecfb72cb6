"""The regular server, except that its warnings come sooner, and that it can have a defect.

Run `python -m tests.system.faults.node --config n1.toml`. While the file `n1.DEFECT` exists next to
the settings, the node has that defect. `install_defects` lists them.
"""

import sys
import time
from dataclasses import replace
from pathlib import Path

from coordinator.__main__ import main
from coordinator.consensus.storage.disk import DiskUnwritable
from coordinator.consensus.storage.sqlite import JournalFile
from coordinator.core.balancing.decisions import passes
from coordinator.core.commands import StartCordon
from coordinator.core.queries.conditions import assignment, balancing, executors, imports
from coordinator.core.rules import RULES
from coordinator.leader import divergence
from coordinator.metrics import collector, definitions
from coordinator.store import symptoms


def shorten_delays():
    symptoms.PERIOD_S, symptoms.PERIODS = 2.0, 3
    assignment.UNASSIGNED_S = assignment.HANDOFF_STUCK_S = executors.UNSAVED_S = 8.0
    executors.SLOW_START_S = 8
    imports.JOINED_MS = 8_000
    balancing.BRIEF_MS = 5000
    divergence.INTERVAL_S, divergence.RETRY_S, divergence.POLL_S = 3.0, 1.0, 0.5


def install_defects(settings: Path):
    commit, run_pass, start_cordon = JournalFile.commit, passes._pass, RULES[StartCordon]

    def has(defect):
        return settings.with_suffix(f".{defect}").exists()

    def faulty_commit(journal, batch):
        if has("full_disk"):
            raise DiskUnwritable("database or disk is full")
        time.sleep(0.6 if has("slow_disk") else 0)
        commit(journal, batch)

    def slow_pass(*arguments):
        ends_at = time.monotonic() + 5.5
        while has("slow_planner") and time.monotonic() < ends_at:
            time.sleep(0.02)
            yield passes.SLICE_WORK
        return (yield from run_pass(*arguments))

    def wrong_cordon(txn, command):
        return start_cordon(txn, replace(command, target="e2") if has("wrong_rule") else command)

    JournalFile.commit, passes._pass, RULES[StartCordon] = faulty_commit, slow_pass, wrong_cordon
    collector.cpu_limit = lambda: 0.0001 if has("low_cpu_limit") else 1.0
    if has("other_version"):
        definitions.__version__ += ".post1"


if __name__ == "__main__":
    shorten_delays()
    install_defects(Path(sys.argv[sys.argv.index("--config") + 1]))
    main()
