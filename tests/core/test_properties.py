"""Properties of the replicated state machine over random histories of commands.

The commands are drawn with placeholders, such as "the shard's current epoch", which are resolved
against the state so that many of them apply. A seeded history begins with three executors and three
unassigned shards. `state.check` is a dry run of `state.apply`, and `image()` is a comparable copy
of the state.
"""

import json
import random
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.model.shard import Fate
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from tests.core import command_builders as cmd
from tests.core.any_commands import any_entry, entry_strategy
from tests.core.builders import namespace_of
from tests.core.invariants import invariant_violations
from tests.core.placeholders import resolve_placeholders
from tests.core.random_histories import (
    HISTORY_COUNT,
    HISTORY_STEPS,
    assert_history_has_no_double_owner,
    history_start_state,
    random_commands,
)
from tests.core.replay_entries import replay_entries
from tests.store.encoding import decode_entry, decode_snapshot, encode_entry

pytestmark = pytest.mark.long

# Derandomized, so that every run tests the same examples. Hypothesis generates short logs, which
# it can shrink. Bugs that need a long history are found by the seeded histories.
HYPOTHESIS_SETTINGS = settings(max_examples=60, deadline=None, derandomize=True, database=None)
ANY_ENTRIES = st.lists(entry_strategy(), max_size=25)


# Applying never raises and keeps the invariants.


@HYPOTHESIS_SETTINGS
@given(ANY_ENTRIES)
def test_no_entry_raises_and_every_order_of_entries_keeps_the_invariants(
    log: list[commands.Entry],
) -> None:
    state = ClusterState()
    for entry in log:
        state.apply(resolve_placeholders(entry, state))
        assert invariant_violations(state) == []


def test_a_long_history_keeps_the_invariants() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            state.apply(command)
            assert invariant_violations(state) == [], (seed, command)


def test_dry_run_matches_apply_and_changes_nothing() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            before = state.image()
            predicted = state.check(command)
            assert state.image() == before
            assert state.apply(command) == predicted


def test_changes_raise_revision_and_refusals_change_nothing() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            before, revision = state.image(), state.next_revision
            own = namespace_of(state).image()
            outcome = state.apply(command)
            if state.image() == before:
                continue
            # The state changed, so the command must have succeeded and taken exactly one revision.
            assert isinstance(outcome, commands.Applied)
            # Load checkpoints and the records of jobs take no revision.
            changes_only_jobs = replace(namespace_of(state).image(), jobs=own.jobs) == own
            if isinstance(command, commands.RecordLoads) or changes_only_jobs:
                assert state.next_revision == revision
                continue
            assert state.next_revision == revision + 1
            assert namespace_of(state).revision == revision


def test_no_shard_is_lost_unless_it_is_retired() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            before = dict(namespace_of(state).shards)
            state.apply(command)
            # A shard is deleted by its retirement if it has no owner, and otherwise once it stops.
            retired = {key for key, shard in before.items() if shard.fate is Fate.RETIRED}
            if isinstance(command, commands.RetireShard):
                retired.add(command.key)
            assert before.keys() - set(namespace_of(state).shards) <= retired, (seed, command)


# Epochs and owners.


def test_epochs_are_unique_and_increase_across_retirement() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        highest_epoch_by_key: dict[str, int] = {}
        owner_by_epoch: dict[int, tuple[str, str]] = {}
        for command in random_commands(seed, state):
            state.apply(command)
            for key, shard in namespace_of(state).shards.items():
                if shard.executor is None:
                    continue
                assert shard.epoch >= highest_epoch_by_key.get(key, 0)
                highest_epoch_by_key[key] = shard.epoch
                owner = (key, shard.executor)
                # An epoch is only ever seen with one shard and one executor.
                assert owner_by_epoch.setdefault(shard.epoch, owner) == owner


def test_ownership_is_exclusive() -> None:
    for seed in range(3 * HISTORY_COUNT):
        assert_history_has_no_double_owner(seed)


# Snapshots and replicas.


@HYPOTHESIS_SETTINGS
@given(ANY_ENTRIES)
def test_entry_round_trip(log: list[commands.Entry]) -> None:
    for entry in log:
        assert decode_entry(encode_entry(entry)) == entry


def test_restored_snapshot_behaves_identically() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state, steps=HISTORY_STEPS // 2):
            state.apply(command)
        parts = [*encode_snapshot(state.image())]
        replica = decode_snapshot(parts)
        assert [*encode_snapshot(replica.image())] == parts
        assert invariant_violations(replica) == []
        other_seed = -seed - 1
        for command in random_commands(other_seed, state, steps=HISTORY_STEPS // 2):
            assert state.apply(command) == replica.apply(command)
        assert [*encode_snapshot(replica.image())] == [*encode_snapshot(state.image())]


def replay_in_subprocess(hex_entries: list[str], hash_seed: str) -> dict:
    """Apply the entries to an empty state in a new process. Return its snapshot and outcomes."""
    result = subprocess.run(
        [sys.executable, "-m", "tests.core.replay_entries"],
        input=json.dumps(hex_entries),
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(__file__).parents[2],
        env={"PYTHONHASHSEED": hash_seed},
    )
    return json.loads(result.stdout)


def test_replicas_with_different_hash_seeds_have_the_same_snapshot_and_outcomes() -> None:
    state, pick = ClusterState(), random.Random(0).choice
    log = [commands.Bootstrap(cluster_id="cluster", epoch_base=1_000), cmd.create_namespace()]
    log += [any_entry(pick) for _ in range(1_500)]
    hex_entries: list[str] = []
    for unresolved in log:
        entry = resolve_placeholders(unresolved, state)
        hex_entries.append(encode_entry(entry).hex())
        state.apply(entry)
    first = replay_in_subprocess(hex_entries, hash_seed="1")
    assert replay_in_subprocess(hex_entries, hash_seed="2") == first
    assert replay_entries(hex_entries) == first
    # The log must contain enough entries that succeed.
    assert sum(outcome.startswith("Applied") for outcome in first["outcomes"]) > 300
