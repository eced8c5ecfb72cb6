"""Properties of the replicated state machine over random histories of commands.

The commands are drawn with placeholders, such as "the shard's current epoch", which are resolved
against the state so that many of them apply. A seeded history begins with three executors,
`EXECUTORS`, and three unassigned shards. `state.check` is a dry run of `state.apply`, and `image()`
is a comparable copy of the state.
"""

import json
import random
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.state.routing import Routing, changes_after
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from tests.core.any_commands import EXECUTORS, any_entry, entry_strategy, resolve_placeholders
from tests.core.builders import namespace_of
from tests.core.invariants import invariant_violations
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
            outcome = state.apply(command)
            if state.image() == before:
                continue
            # The state changed, so the command must have succeeded and taken exactly one revision.
            assert isinstance(outcome, commands.Applied)
            # Load checkpoints take no revision.
            if isinstance(command, commands.RecordLoads):
                assert state.next_revision == revision
                continue
            assert state.next_revision == revision + 1
            assert namespace_of(state).revision == revision


def test_no_shard_is_lost_unless_it_is_retired() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        retiring: set[str] = set()
        for command in random_commands(seed, state):
            before = set(namespace_of(state).shards)
            state.apply(command)
            if isinstance(command, commands.RetireShard):
                retiring.add(command.key)
            assert before - set(namespace_of(state).shards) <= retiring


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


# Snapshots, replicas and deltas.


@HYPOTHESIS_SETTINGS
@given(ANY_ENTRIES)
def test_entry_round_trip(log: list[commands.Entry]) -> None:
    for entry in log:
        assert decode_entry(encode_entry(entry)) == entry


def test_restored_snapshot_behaves_identically() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state, HISTORY_STEPS // 2):
            state.apply(command)
        parts = [*encode_snapshot(state.image())]
        replica = decode_snapshot(parts)
        assert [*encode_snapshot(replica.image())] == parts
        assert invariant_violations(replica) == []
        for command in random_commands(-seed - 1, state, HISTORY_STEPS // 2):
            assert state.apply(command) == replica.apply(command)
        assert [*encode_snapshot(replica.image())] == [*encode_snapshot(state.image())]


@dataclass
class Router:
    """Applies whole tables and deltas as the HTTP API describes."""

    revision: int | None = None
    owners: dict[str, tuple[str, int]] = field(default_factory=dict)
    moving: dict[str, str] = field(default_factory=dict)
    parked: set[str] = field(default_factory=set)
    executors: dict[str, object] = field(default_factory=dict)

    def apply_update(self, routing: Routing) -> None:
        """Apply a whole table or a delta."""
        if routing.is_snapshot:
            self.owners, self.moving, self.parked, self.executors = {}, {}, set(), {}
        for key in (*routing.owners, *routing.parked, *routing.removed):
            self.owners.pop(key, None)
            self.moving.pop(key, None)
            self.parked.discard(key)
        self.owners |= routing.owners
        self.moving |= routing.moving
        self.parked |= set(routing.parked)
        self.executors |= routing.executors
        self.revision = routing.revision

    def known_routes(self) -> object:
        """What the router knows, without executors that no shard refers to."""
        referenced = {executor for executor, _ in self.owners.values()} | set(self.moving.values())
        known = {executor: self.executors[executor] for executor in sorted(referenced)}
        return (self.owners, self.moving, self.parked, known)


def whole_table(state: ClusterState) -> Routing:
    return changes_after(namespace_of(state), None)


def test_a_delta_on_an_older_table_gives_the_newer_table() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        commands_per_poll = seed % 7 + 1
        router = Router()
        router.apply_update(whole_table(state))
        for step, command in enumerate(random_commands(seed, state)):
            state.apply(command)
            if step % commands_per_poll != 0:
                continue
            routing = changes_after(namespace_of(state), router.revision)
            assert not routing.is_snapshot
            router.apply_update(routing)
            fresh = Router()
            fresh.apply_update(whole_table(state))
            assert router.known_routes() == fresh.known_routes()


def test_routed_executor_status_is_never_stale() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        status_known_to_router: dict[str, str] = {}
        revision = namespace_of(state).revision
        for command in random_commands(seed, state):
            state.apply(command)
            namespace = namespace_of(state)
            for executor, record in changes_after(namespace, revision).executors.items():
                status_known_to_router[executor] = namespace.status_of(record)
            revision = namespace.revision
            for shard in namespace.shards.values():
                if shard.executor is not None:
                    owner = namespace.executors[shard.executor]
                    assert status_known_to_router[owner.id] == namespace.status_of(owner)


def incarnation_and_assignments(state: ClusterState, executor: str) -> object:
    namespace = namespace_of(state)
    record = namespace.executors.get(executor)
    if record is None:
        return None
    return record.incarnation, namespace.assignments(executor, record.incarnation)


def test_assignment_revision_tracks_assignment_changes() -> None:
    wakes = assignment_changes = 0
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        before = {name: incarnation_and_assignments(state, name) for name in EXECUTORS}
        for command in random_commands(seed, state):
            revision = namespace_of(state).revision
            state.apply(command)
            after = {name: incarnation_and_assignments(state, name) for name in EXECUTORS}
            for executor in EXECUTORS:
                # An executor's long poll wakes when its revision rises. Every change must wake it.
                is_woken = namespace_of(state).assignments_revision(executor) > revision
                is_changed = after[executor] != before[executor]
                assert is_woken or not is_changed
                wakes += is_woken
                assignment_changes += is_changed
            before = after
    # Spurious wake-ups are allowed for unregistered executors and targets without warm-up.
    assert assignment_changes <= wakes <= 3 * assignment_changes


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
    # `state` only serves to resolve placeholders. The replicas all start empty.
    state = history_start_state()
    pick = random.Random(0).choice
    hex_entries: list[str] = []
    for _ in range(1_500):
        entry = resolve_placeholders(any_entry(pick), state)
        hex_entries.append(encode_entry(entry).hex())
        state.apply(entry)
    first = replay_in_subprocess(hex_entries, hash_seed="1")
    assert replay_in_subprocess(hex_entries, hash_seed="2") == first
    assert replay_entries(hex_entries) == first
    assert any(outcome.startswith("Applied") for outcome in first["outcomes"])
