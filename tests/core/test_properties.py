"""Properties of the replicated state machine over random command histories.

A walk is a seeded history of commands for one namespace; other test modules use `random_commands`
too. Commands are drawn with placeholders, such as "the shard's current epoch", which are resolved
against the state so that many of them apply. `state.check` is a dry run of `state.apply`, and
`image()` is a comparable copy of the state.

`history_start_state` has the executors `EXECUTORS`. `OwnershipModel` tracks what correct executors
could still be running in the worst case.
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
from tests.core.any_commands import EXECUTORS, any_entry, entries, resolve_placeholders
from tests.core.builders import namespace_of
from tests.core.invariants import invariant_violations
from tests.core.random_histories import (
    HISTORY_COUNT,
    HISTORY_STEPS,
    assert_history_has_no_double_owner,
    history_start_state,
    random_commands,
)
from tests.store.encoding import decode_entry, decode_snapshot, encode_entry

pytestmark = pytest.mark.long

# Derandomized, so that every run tests the same examples. Hypothesis generates short logs, which
# it can shrink. Bugs that need a long history are found by the seeded walks.
HYPOTHESIS_SETTINGS = settings(max_examples=60, deadline=None, derandomize=True, database=None)
ANY_ENTRIES = st.lists(entries(), max_size=25)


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
        newest: dict[str, int] = {}
        owner_by_epoch: dict[int, tuple[str, str]] = {}
        for command in random_commands(seed, state):
            state.apply(command)
            for key, shard in namespace_of(state).shards.items():
                if shard.executor is None:
                    continue
                assert shard.epoch >= newest.get(key, 0)
                newest[key] = shard.epoch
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
        twin = decode_snapshot(parts)
        assert [*encode_snapshot(twin.image())] == parts
        assert invariant_violations(twin) == []
        for command in random_commands(-seed - 1, state, HISTORY_STEPS // 2):
            assert state.apply(command) == twin.apply(command)
        assert [*encode_snapshot(twin.image())] == [*encode_snapshot(state.image())]


@dataclass
class Router:
    """A reader that takes in snapshots and deltas as the HTTP API describes them."""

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

    def view(self) -> object:
        """What the router knows, without executors that no shard refers to."""
        referenced = {executor for executor, _ in self.owners.values()} | set(self.moving.values())
        known = {executor: self.executors[executor] for executor in sorted(referenced)}
        return (self.owners, self.moving, self.parked, known)


def test_a_delta_on_an_older_table_gives_the_newer_table() -> None:
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        reader = Router()
        reader.apply_update(changes_after(namespace_of(state), None))
        for at, command in enumerate(random_commands(seed, state)):
            state.apply(command)
            # Depending on the seed, the router polls after every one to seven commands.
            if at % (seed % 7 + 1):
                continue
            routing = changes_after(namespace_of(state), reader.revision)
            assert not routing.is_snapshot
            reader.apply_update(routing)
            fresh = Router()
            fresh.apply_update(changes_after(namespace_of(state), None))
            assert reader.view() == fresh.view()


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


def assignments_of(state: ClusterState) -> dict[str, object]:
    """Each executor's incarnation and assignments."""
    namespace = namespace_of(state)
    return {
        name: (
            record and record.incarnation,
            namespace.assignments(name, record.incarnation) if record else [],
        )
        for name in EXECUTORS
        for record in (namespace.executors.get(name),)
    }


def test_assignment_revision_tracks_assignment_changes() -> None:
    wakes = assignment_changes = 0
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        before = assignments_of(state)
        for command in random_commands(seed, state):
            revision = namespace_of(state).revision
            state.apply(command)
            after = assignments_of(state)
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


REPLAY = """
import json, sys
from coordinator.store.codec import encode_snapshot
from tests.store.encoding import decode_entry
from coordinator.core.state_machine import ClusterState
state = ClusterState()
outcomes = [repr(state.apply(decode_entry(bytes.fromhex(line)))) for line in json.load(sys.stdin)]
print(b"".join(encode_snapshot(state.image())).hex(), json.dumps(outcomes))
"""


def _replay_in_subprocess(lines: list[str], hash_seed: str) -> str:
    """Apply hex-encoded entries in a new process, and return its snapshot and outcomes as text."""
    result = subprocess.run(
        [sys.executable, "-c", REPLAY],
        input=json.dumps(lines),
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(__file__).parents[2],
        env={"PYTHONHASHSEED": hash_seed},
    )
    return result.stdout


def test_two_replicas_under_two_hash_seeds_have_the_same_bytes_and_outcomes() -> None:
    # `state` only serves to resolve placeholders. The replicas all start empty.
    state = history_start_state()
    twin = ClusterState()
    pick = random.Random(0).choice
    lines: list[str] = []
    for _ in range(1_500):
        entry = resolve_placeholders(any_entry(pick), state)
        lines.append(encode_entry(entry).hex())
        state.apply(entry)
    first, second = _replay_in_subprocess(lines, "1"), _replay_in_subprocess(lines, "2")
    assert first == second
    assert "Applied" in first
    # A replica in this process reaches the same snapshot.
    for line in lines:
        twin.apply(decode_entry(bytes.fromhex(line)))
    assert first.startswith(b"".join(encode_snapshot(twin.image())).hex())
