"""Where shards go when their executor is lost, leaves or is drained.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. The leader's term begins at `NOW`, and with it a lease of 10 s for
every executor.
"""

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
)
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state, reported_loads


def test_lost_shards_go_to_their_pins_and_then_to_the_least_loaded() -> None:
    state = state_with(executors=3, shards=0, kind=NamespaceKind.OPEN)
    keys = ("heavy", "light", "pinned", "parked", "moving")
    apply_ok(state, cmd.declare_shards(*keys))
    assign_shards(state, *((key, "e1") for key in keys))
    apply_ok(state, cmd.pin("pinned", "e3"))
    apply_ok(state, cmd.park("parked"))
    start_handoff(state, "moving", target="e2")
    controller, namespace = Controller(state, NOW), namespace_of(state)
    soft = controller.soft_state(namespace, NOW)
    shards = reported_loads({"heavy": 9.0, "light": 1.0, "pinned": 1.0, "moving": 1.0})
    record_heartbeat(namespace, soft, build_heartbeat("e1", shards=shards))
    # Only e2 and e3 send further heartbeats, so the lease of e1 expires.
    for executor in ("e2", "e3"):
        record_heartbeat(namespace, soft, build_heartbeat(executor, received_at=NOW + 10))
    (command,) = controller.step(state, NOW + 10.2, AT_MS).commands
    assert isinstance(command, commands.CloseIncarnation)
    # "parked" needs no owner, and "moving" goes to the target of its handoff.
    assert {placement.key for placement in command.placements} == {"heavy", "light", "pinned"}
    apply_ok(state, command)
    assert owners_by_key(state) == {
        "heavy": "e2",
        "light": "e3",
        "pinned": "e3",
        "parked": None,
        "moving": "e2",
    }


def test_a_leaving_executors_pinned_shards_leave_too() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.pin("0", "e1"))
    apply_ok(state, cmd.announce_leaving("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, commands.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e2", Cause.LEAVING)]


def test_a_pinned_shard_of_a_drained_executor_is_handed_over_once_and_to_its_pin() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.pin("0", "e3"))
    apply_ok(state, cmd.drain("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, commands.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e3", Cause.DRAIN)]


def test_a_limit_lowered_below_what_is_in_flight_opens_no_further_handoffs() -> None:
    """`drain_in_flight` limits how many handoffs a drain may have open at once."""
    state = state_with(executors=2, shards=24, policy=Policy(drain_in_flight=4))
    apply_ok(state, cmd.drain("e1"))
    controller = Controller(state, NOW)
    (command,) = controller.step(state, NOW, AT_MS).commands
    apply_ok(state, command)
    assert len(namespace_of(state).in_flight) == 4
    apply_ok(state, cmd.set_policy(Policy(drain_in_flight=1)))
    assert controller.step(state, NOW, AT_MS).commands == ()


def test_a_silent_executor_is_neither_source_nor_target() -> None:
    state = state_with(executors=2, shards=4)
    soft = new_soft_state(state)
    record_heartbeat(namespace_of(state), soft, build_heartbeat("e2", received_at=NOW + 6))
    # e1 has then sent no heartbeat for more than half a lease.
    fleet = build_fleet(namespace_of(state), soft, NOW + 6)
    executors = {executor.name: executor for executor in fleet.executors}
    # An open executor may receive shards, and a source may give them up.
    assert not executors["e1"].is_open
    assert not executors["e1"].is_source
    assert executors["e2"].is_open
    assert executors["e2"].is_source


def test_waiting_and_evicted_executors_start_no_handoffs() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))  # it waits for the lease of e1-1
    apply_ok(state, cmd.evict("e2"))
    for executor in ("e1", "e2"):
        apply_ok(state, cmd.drain(executor))
    assert Controller(state, NOW).step(state, NOW, AT_MS).commands == ()
    assert shard_record(state, "0").executor == "e1"
