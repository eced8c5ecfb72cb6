"""What every change must pass besides `make test`: `python -m tests.gate STAGE [OPTION...]`.

`.ci/run` runs each stage after `make test`. The first has all tests that are marked `heavy`. The
others choose among the `long` and `slow` ones, and the rest of those run in `.ci/run-all`.
"""

import sys

import pytest

from tests.planted.runner import BUGS
from tests.rig.releases import LAST_RELEASE

STAGES = {
    "heavy": ["-m", "heavy and not long and not slow", "--numprocesses=auto", "--dist=loadfile"],
    "ownership": [
        *sorted({bug.check for bug in BUGS.values()}),
        "tests/asgi/histories/test_histories.py::test_a_random_history_has_no_anomaly[sqlite-0]",
        "tests/client/whole_programs/test_plain_programs.py",
        "tests/client/values/test_generated.py",
        "tests/consensus/storage/test_failing_writes.py",
        "tests/core/test_properties.py",
        "tests/core/test_replicas.py",
        "tests/fleet/test_crash_loops.py",
        "tests/fleet/test_drawn_incidents.py",
        "tests/fleet/test_lives.py::test_a_generated_life_keeps_its_promises",
        "tests/sim/system/test_recovery.py",
        "tests/sim/system/test_rules.py",
        "tests/sim/system/test_stored.py",
        "tests/sim/system/test_tasks.py",
    ],
    "growth": ["tests/growth"],
    "databases": [
        "--dist=loadfile",  # each file starts its own servers
        "tests/asgi/whole_programs/test_stored_faults.py",
        "tests/client/stored/database/test_sql_faults.py",
        "tests/client/stored/database/test_sql_model.py",
        "tests/client/stored/database/test_sql_store.py",
    ],
    "processes": [
        "tests/patched",
        "tests/asgi/servers/test_exits.py::test_open_streams_do_not_keep_a_server_process_from_exiting",
        "tests/conformance/test_command.py::test_a_failure_is_explained",
        "tests/system/test_fenced_work.py",
        "tests/system/test_handoff_failovers.py::test_a_leader_killed_in_a_phase_leaves_one_owner",
        "tests/system/test_journal.py",
    ],
    "upgrade": [
        f"-k={LAST_RELEASE}",
        "tests/compat/test_calls.py",
        "tests/compat/test_journal_downgrade.py",
        "tests/compat/test_rolling_upgrade.py",
        "tests/compat/test_sql_store.py",
        "tests/compat/test_web_workers.py",
    ],
}
"""The arguments for pytest, which fails if a file or test does not exist."""

if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in STAGES:
        sys.exit(f"Name one of these stages: {', '.join(STAGES)}")
    _, stage, *options = sys.argv
    # With more processes than cores, real leases would expire. A stage's own options win.
    sys.exit(pytest.main(["-m", "long or slow", "--numprocesses=2", *STAGES[stage], *options]))
