"""In random histories of commands, routers and executors never miss a change.

`changes_after(namespace, revision)` gives a router the delta since its revision, or the whole table
for None. In it, `owners` maps keys to (executor, epoch), `moving` maps them to handoff targets, and
`executors` holds executor records. The histories use the executors in `EXECUTORS`.
"""

from dataclasses import dataclass, field

import pytest

from coordinator.core.state.routing import Routing, changes_after
from coordinator.core.state_machine import ClusterState
from tests.core.any_commands import EXECUTORS
from tests.core.builders import namespace_of
from tests.core.random_histories import HISTORY_COUNT, history_start_state, random_commands

pytestmark = pytest.mark.long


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


def test_deltas_give_a_router_the_current_status_of_every_owner() -> None:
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


def test_every_change_of_an_executors_assignments_wakes_its_poll() -> None:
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
    # Some wake-ups are needless: those of unregistered executors, and of handoff targets that need
    # not warm the shard up. Their number must stay bounded.
    assert assignment_changes <= wakes <= 3 * assignment_changes
