"""Each patch is necessary, as shown by a seed that fails without it or by a dedicated test.

A *patch* is one of the named fixes that this project applies to its Raft library, PySyncObj. A seed
determines one simulated run with faults; failing ones are found by running the first 500 without
the patch. Patches that the simulation cannot observe (ports, connections, limits) have a test that
runs with and without them.
"""

import ast
from pathlib import Path

import pytest

from coordinator.consensus.node import PATCHES
from tests.sim.consensus import run_seed
from tests.sim.runner import repeat_command

pytestmark = pytest.mark.usefixtures("no_logging")

TESTS = Path(__file__).resolve().parents[1]
SEEDS_TO_SEARCH = 500
FAILING_SEEDS = {
    "durable": (9, 10),
    "quarantine": (50, 65, 78, 118, 145, 155),
    "step-down": (123,),
    "snapshot-cap": (20, 27),
    "reset-order": (106, 167),
    "prefix-match": (1, 2, 3),
}
"""Patch -> seeds known to fail without it. Code changes alter what a seed does, so only one of them
has to fail."""
DEDICATED_TESTS = {
    "ack-term": (
        "consensus/patches/test_replication.py",
        "test_an_acknowledgement_of_another_term_commits_nothing_only_with_the_patch",
    ),
    "pre-vote": (
        "sim/test_flapping.py",
        "test_a_flapping_minority_changes_no_leader_only_with_pre_vote",
    ),
    "withhold-snapshot": (
        "sim/test_outvoted.py",
        "test_a_rolling_restart_spreads_the_damage_only_without_the_patch",
    ),
    "once": (
        "consensus/patches/test_safeguards.py",
        "test_a_proposal_that_a_snapshot_covers_gets_a_result_only_with_the_patch",
    ),
    "bounded": (
        "consensus/patches/test_safeguards.py",
        "test_a_log_that_nobody_acknowledges_stops_growing_only_with_the_patch",
    ),
    "total-apply": (
        "consensus/patches/test_safeguards.py",
        "test_without_total_apply_one_entry_is_fatal",
    ),
    "journal-floor": (
        "consensus/patches/test_safeguards.py",
        "test_without_journal_floor_deleting_the_whole_log_is_fatal",
    ),
    "membership-gate": (
        "consensus/patches/test_safeguards.py",
        "test_only_the_patch_keeps_a_library_entry_from_changing_the_members",
    ),
    "own-links": (
        "consensus/transport/test_links.py",
        "test_a_silent_link_is_closed_in_time_only_with_the_keepalive_patch",
    ),
    "closed-port": (
        "consensus/transport/test_links.py",
        "test_another_cluster_is_refused_with_advice_only_with_the_authentication_patch",
    ),
}
"""Patch -> the file and name of the test that disables it and observes the failure."""


def test_every_patch_has_a_seed_or_a_dedicated_test():
    assert sorted([*FAILING_SEEDS, *DEDICATED_TESTS]) == sorted(patch.name for patch in PATCHES)


@pytest.mark.heavy
@pytest.mark.parametrize("patch", FAILING_SEEDS)
def test_seed_passes_with_the_patch_and_fails_without(patch):
    for seed in FAILING_SEEDS[patch]:
        if run_seed(seed, (patch,)).violation is not None:
            assert run_seed(seed).violation is None, repeat_command(seed, ())
            return
    pytest.fail(
        f"none of {FAILING_SEEDS[patch]} fails without {patch} any more: look for others with "
        f"python -m tests.sim --seeds 0-{SEEDS_TO_SEARCH - 1} --without {patch}"
    )


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("patch", FAILING_SEEDS)
def test_some_seed_of_five_hundred_fails_without_the_patch(patch):
    assert any(run_seed(seed, (patch,)).violation is not None for seed in range(SEEDS_TO_SEARCH))


@pytest.mark.parametrize("patch", DEDICATED_TESTS)
def test_dedicated_test_exists_and_mentions_its_patch(patch):
    file, name = DEDICATED_TESTS[patch]
    source = (TESTS / file).read_text()
    (definition,) = [
        node
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name
    ]
    # The test's source includes its decorators, which may be where the patch is named.
    first = min([definition.lineno, *(decorator.lineno for decorator in definition.decorator_list)])
    text = "\n".join(source.splitlines()[first - 1 : definition.end_lineno])
    (patch_class,) = [candidate for candidate in PATCHES if candidate.name == patch]
    assert patch in text or patch_class.__name__ in text, text
