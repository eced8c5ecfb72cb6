"""Where shards go when their executor is lost, leaves or is drained.

`fleet(2, 4)` builds a state with executors e1 and e2 (incarnations e1-1 and e2-1), which own shards
"0" to "3" in turn. `applied` applies a command and asserts that it succeeds. Each test runs single
controller steps. A lease expires at the leader after 10.1 s, and an executor is silent after half a
lease.
"""

from coordinator.core import commands as c
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind
from tests.core.builders import (
    applied,
    assign,
    declare,
    drain,
    evict,
    fleet,
    join,
    leaving,
    namespace_of,
    owners,
    park,
    pin,
    set_policy,
    shard,
    start,
)
from tests.core.controller_world import ReportedShard
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat, new_soft_state


def test_lost_shards_go_to_their_pins_and_then_to_the_least_loaded() -> None:
    state = fleet(executors=3, shards=0, kind=NamespaceKind.OPEN)
    applied(state, declare("heavy", "light", "mine", "gone", "leads"))
    assign(state, *((key, "e1") for key in ("heavy", "light", "mine", "gone", "leads")))
    applied(state, pin("mine", "e3"))
    applied(state, park("gone"))
    start(state, "leads", "e2")  # a handoff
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
    assert isinstance(command, c.CloseIncarnation)
    # "gone" is parked and needs no owner, and "leads" goes to the target of its handoff.
    assert {pair.key for pair in command.placements} == {"heavy", "light", "mine"}
    applied(state, command)
    assert owners(state) == {
        "heavy": "e2",
        "light": "e3",
        "mine": "e3",
        "gone": None,
        "leads": "e2",
    }


def test_a_leaving_executors_pinned_shards_leave_too() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, pin("0", "e1"))
    applied(state, leaving("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, c.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e2", Cause.LEAVING)]


def test_a_pinned_shard_of_a_drained_executor_is_handed_over_once_and_to_its_pin() -> None:
    state = fleet(executors=3, shards=3)
    applied(state, pin("0", "e3"))
    applied(state, drain("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, c.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e3", Cause.DRAIN)]


def test_a_limit_lowered_below_what_is_in_flight_opens_no_further_handoffs() -> None:
    state = fleet(executors=2, shards=24, policy=Policy(drain_in_flight=4))
    applied(state, drain("e1"))
    controller = Controller(state, NOW)
    (command,) = controller.step(state, NOW, AT_MS).commands
    applied(state, command)
    assert len(namespace_of(state).in_flight) == 4
    applied(state, set_policy(Policy(drain_in_flight=1)))
    assert controller.step(state, NOW, AT_MS).commands == ()


def test_a_silent_executor_is_neither_source_nor_target() -> None:
    state = fleet(executors=2, shards=4)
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
    state = fleet(executors=3, shards=3)
    applied(state, join("e1", "e1-2"))  # e1-2 waits for its predecessor's lease
    applied(state, evict("e2"))
    for executor in ("e1", "e2"):
        applied(state, drain(executor))
    assert Controller(state, NOW).step(state, NOW, AT_MS).commands == ()
    assert shard(state, "0").executor == "e1"
