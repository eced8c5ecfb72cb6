"""The controller keeps each command small, and spreads the rest of its work over further ones.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart, Placement
from coordinator.core.moves.decisions.deadlines import CLAIMS_MAX
from coordinator.core.placement.executor_choice import (
    COMMAND_BYTES_MAX,
    PLANNED_MAX,
    first_chunk,
)
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    epoch_of,
    namespace_of,
    owners_by_key,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import NS
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat


def test_overdue_stops_are_marked_in_commands_of_bounded_size() -> None:
    state = state_with(
        executors=2,
        shards=2 * (CLAIMS_MAX + 10),  # CLAIMS_MAX is the most shards that one command names
        policy=Policy(lease_ttl_s=100, heartbeat_interval_s=20),
    )
    controller = Controller(state, NOW)
    moves = tuple(
        HandoffStart(key, epoch_of(state, key), "e2", Cause.OPERATOR)
        for key in namespace_of(state).owned("e1")
    )
    apply_ok(state, commands.StartHandoffs(namespace=NS, moves=moves))
    controller.step(state, NOW, AT_MS)  # the leader sees the handoffs, and starts their timers
    # A new leader first waits for a heartbeat, which could say that the stops are queued.
    namespace = namespace_of(state)
    record_heartbeat(namespace, controller.soft_state(namespace, NOW), build_heartbeat("e1"))
    # After the release timeout of 30 s, the stops are marked as overdue.
    sizes = []
    for _ in range(2):
        (command,) = controller.step(state, NOW + 31, AT_MS).commands
        assert isinstance(command, commands.MarkOverdue)
        sizes.append(len(command.claims))
        apply_ok(state, command)
    assert sizes == [CLAIMS_MAX, 10]


def test_placements_are_truncated_to_the_command_size_limit() -> None:
    many = [Placement("k" * 256, "e" * 128)] * 1000  # a long key and executor name
    chunk = first_chunk(many)
    assert 0 < len(chunk) < len(many)
    assert len(chunk) * (256 + 128) < COMMAND_BYTES_MAX
    assert first_chunk(many[:3]) == many[:3]


def test_excess_unassigned_shards_follow_in_further_commands() -> None:
    state = state_without_executors(policy=Policy(initial_hold_s=0))
    apply_ok(state, cmd.join("e1"))
    keys = tuple("k" * 250 + str(number) for number in range(PLANNED_MAX))  # the most for one step
    apply_ok(state, cmd.declare_shards(*keys))
    step = Controller(state, NOW).step(state, NOW, AT_MS)
    assert len(step.commands) > 1
    for command in step.commands:
        apply_ok(state, command)
    assert None not in owners_by_key(state).values()
