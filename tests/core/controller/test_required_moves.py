"""Where shards go when their executor is lost, leaves or is drained.

`state_with(2, 4)` builds a state with executors e1 and e2 (incarnations e1-1 and e2-1), which own
shards "0" to "3" in turn. `apply_ok` applies a command and asserts that it succeeds. Each test runs
single controller steps. A lease expires at the leader after 10.1 s, and an executor is silent after
half a lease.
"""

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind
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
from tests.core.controller_world import ReportedShard
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state


def test_lost_shards_go_to_their_pins_and_then_to_the_least_loaded() -> None:
    state = state_with(executors=3, shards=0, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.declare_shards("heavy", "light", "mine", "gone", "leads"))
    assign_shards(state, *((key, "e1") for key in ("heavy", "light", "mine", "gone", "leads")))
    apply_ok(state, cmd.pin("mine", "e3"))
    apply_ok(state, cmd.park("gone"))
    start_handoff(state, "leads", target="e2")  # a handoff
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    loads = {
        "heavy": ReportedShard(epoch=1, load=9.0),  # (epoch, load)
        "light": ReportedShard(epoch=1, load=1.0),
        "mine": ReportedShard(epoch=1, load=1.0),
    }
    soft.record_heartbeat(
        namespace_of(state),
        build_heartbeat("e1", shards={**loads, "leads": ReportedShard(epoch=1, load=1.0)}),
    )
    for executor in ("e2", "e3"):
        soft.record_heartbeat(namespace_of(state), build_heartbeat(executor, received_at=NOW + 10))
    (command,) = controller.step(state, NOW + 10.2, AT_MS).commands
    assert isinstance(command, commands.CloseIncarnation)
    # "gone" is parked and needs no owner, and "leads" goes to the target of its handoff.
    assert {pair.key for pair in command.placements} == {"heavy", "light", "mine"}
    apply_ok(state, command)
    assert owners_by_key(state) == {
        "heavy": "e2",
        "light": "e3",
        "mine": "e3",
        "gone": None,
        "leads": "e2",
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
    soft.record_heartbeat(namespace_of(state), build_heartbeat("e2", received_at=NOW + 6))
    executors = {
        executor.name: executor
        for executor in build_fleet(namespace_of(state), soft, NOW + 6).executors
    }
    # An open executor may receive shards, and a source may give them up.
    assert (executors["e1"].is_open, executors["e1"].is_source) == (False, False)
    assert (executors["e2"].is_open, executors["e2"].is_source) == (True, True)


def test_waiting_and_evicted_executors_start_no_handoffs() -> None:
    state = state_with(executors=3, shards=3)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))  # e1-2 waits for its predecessor's lease
    apply_ok(state, cmd.evict("e2"))
    for executor in ("e1", "e2"):
        apply_ok(state, cmd.drain(executor))
    assert Controller(state, NOW).step(state, NOW, AT_MS).commands == ()
    assert shard_record(state, "0").executor == "e1"
