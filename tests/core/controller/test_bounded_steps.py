"""A step does only part of the work, and later steps do all the rest.

`tests/growth` checks what the steps cost.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.controller.controller import IDLE_S, Controller
from coordinator.core.model.eligibility import Eligible
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind, TargetKind
from coordinator.core.planner import run_to_completion
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import NS
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat


def add_namespace(state, name):
    state.apply(cmd.create_namespace(name=name, policy=Policy(initial_hold_s=0)))
    revision = state.namespaces[name].info.created_revision
    state.apply(commands.CloseWindow(namespace=name, created_revision=revision, at_ms=AT_MS))
    state.apply(replace(cmd.join("e1"), namespace=name))


def settle(controller, state, now):
    """Step until the controller rests, and return the steps."""
    steps = []
    while not steps or steps[-1].wake_at <= now:
        steps.append(controller.step(state, now, AT_MS))
        for command in steps[-1].commands:
            controller.record_outcome(command, state.apply(command), state, now)
        assert len(steps) < 200
    return steps


def planned_in(steps):
    return {name for step in steps for name in step.namespaces}


def cluster_at_rest(others):
    state = state_with(executors=2, shards=4)
    for number in range(others):
        add_namespace(state, f"n{number}")
    controller = Controller(state, NOW)
    assert planned_in(settle(controller, state, NOW)) == state.namespaces.keys()
    return controller, state


def test_only_a_namespace_that_has_changed_was_woken_or_is_due_gets_a_turn():
    controller, state = cluster_at_rest(others=40)
    assert not planned_in(settle(controller, state, NOW + 0.1))

    state.apply(cmd.cordon("e1"))
    state.apply(commands.DeleteNamespace(namespace="n1", force=True))
    controller.wake("n2", NOW + 0.2)
    controller.wake("unknown", NOW + 0.2)
    assert planned_in(settle(controller, state, NOW + 0.2)) == {NS, "n2"}

    steps = settle(controller, state, NOW + IDLE_S)
    assert planned_in(steps) == state.namespaces.keys() - {NS, "n2"}
    assert max(len(step.namespaces) for step in steps) < 20


def test_a_new_leader_takes_over_further_namespaces_at_their_first_use(monkeypatch):
    monkeypatch.setattr("coordinator.core.controller.controller.CREATED_MAX", 0)
    _, state = cluster_at_rest(others=2)
    controller = Controller(state, NOW)
    state.apply(commands.DeleteNamespace(namespace="n1", force=True))

    soft = controller.soft_state(state.namespaces["n0"], NOW + 3)
    assert soft.leases.next_deadline(after=NOW) >= NOW + 3 + Policy().lease_ttl_s
    assert planned_in(settle(controller, state, NOW + 3)) == {NS, "n0"}


def test_a_namespace_that_always_has_commands_starves_no_other(monkeypatch):
    controller, state = cluster_at_rest(others=5)
    monkeypatch.setattr("coordinator.core.controller.controller.STEP_WORK", 1)
    state.apply(cmd.drain("e1"))  # its commands are never applied
    controller.step(state, NOW, AT_MS)

    steps = [controller.step(state, NOW + IDLE_S, AT_MS) for _ in state.namespaces]
    assert planned_in(steps) == state.namespaces.keys()


def test_the_pause_after_a_slow_step_delays_no_other_namespace_and_no_deadline():
    controller, state = cluster_at_rest(others=1)
    controller.wake(NS, NOW)
    controller.delay_changes(controller.step(state, NOW, AT_MS), until=NOW + 100)
    for name in state.namespaces:
        state.apply(replace(cmd.cordon("e1"), namespace=name))

    assert planned_in(settle(controller, state, NOW + 0.1)) == {"n0"}
    assert NS in planned_in(settle(controller, state, NOW + IDLE_S))


@pytest.mark.parametrize("seed", range(5))
def test_no_change_is_missed_while_namespaces_come_and_go(seed):
    """Time stands still, so only a change can give a namespace its turn."""
    rng = random.Random(seed)
    controller, state = cluster_at_rest(others=0)
    for number in range(150):
        name = f"n{rng.randrange(5)}"
        if rng.random() < 0.2:
            state.apply(commands.DeleteNamespace(namespace=name, force=True))
        elif name not in state.namespaces:
            add_namespace(state, name)
        state.apply(replace(cmd.declare_shards(f"key-{number}"), namespace=name))
        if rng.random() < 0.3:
            settle(controller, state, NOW)
            assert not any(namespace.placeable for namespace in state.namespaces.values())


@pytest.mark.parametrize("seed", range(10))
def test_a_drain_finds_the_few_shards_that_can_move_among_many_that_cannot(seed, monkeypatch):
    monkeypatch.setattr("coordinator.core.moves.trackers.move_search.EXAMINED_MAX", 8)
    state = state_with(executors=3, shards=90)
    namespace = namespace_of(state)
    rng = random.Random(seed)
    keys = rng.sample([*namespace.owned("e1"), *namespace.owned("e2")], 60)
    pinned = rng.sample(keys, 52)
    for key in keys:  # a change puts a key at the end of its owner's list, so all are changed
        state.apply(cmd.pin(key, namespace.shards[key].executor))
        if key not in pinned:
            state.apply(cmd.unpin(key))
    for name in ("e1", "e2"):
        state.apply(cmd.drain(name))
    controller, now = Controller(state, NOW), NOW

    while now < NOW + 4:
        now = settle(controller, state, now)[-1].wake_at
        for name in ("e1", "e2"):
            released = [(shard.key, shard.epoch) for shard in namespace.outgoing(name)]
            state.apply(cmd.acknowledge(name, released=released))

    assert {*namespace.owned("e1"), *namespace.owned("e2")} == {*pinned}


def test_a_large_leaving_executor_hands_over_its_stopped_shards_first(monkeypatch):
    monkeypatch.setattr("coordinator.core.moves.trackers.move_search.EXAMINED_MAX", 4)
    state = state_with(executors=2, shards=60, policy=Policy(drain_in_flight=3))
    apply_ok(state, cmd.announce_leaving("e1"))
    controller, namespace = Controller(state, NOW), namespace_of(state)
    stopped, *stopping = reversed(namespace.owned("e1"))
    heartbeat = build_heartbeat("e1", stopping=stopping)
    record_heartbeat(namespace, controller.soft_state(namespace, NOW), heartbeat)

    (command,) = controller.step(state, NOW, AT_MS).commands
    assert [move.key for move in command.moves] == [stopped, *stopping[:2]]
    assert {move.cause for move in command.moves} == {Cause.LEAVING}


def test_a_placement_that_needs_too_many_tries_continues_in_later_steps(monkeypatch):
    monkeypatch.setattr("coordinator.core.placement.executor_choice.TRIES_MAX", 20)
    state = state_with(executors=0, shards=100, policy=Policy(initial_hold_s=0))
    for number in range(1, 5):
        apply_ok(state, cmd.join(f"e{number}", capacity=float(number)))

    steps = settle(Controller(state, NOW), state, NOW)

    assert len(steps[0].commands[0].placements) == 5
    owners = Counter(shard.executor for shard in namespace_of(state).shards.values())
    assert owners == {"e1": 10, "e2": 20, "e3": 30, "e4": 40}


def test_no_shard_is_retried_before_its_failure_is_recorded(monkeypatch):
    for module in ("failures.health.retries", "failures.decisions.retries_elsewhere"):
        monkeypatch.setattr(f"coordinator.core.{module}.SLICE_SHARDS", 3)
    monkeypatch.setattr(
        "coordinator.core.failures.decisions.failed_starts_and_tasks.REVIEWED_MAX", 3
    )
    state = state_with(executors=2, shards=40, policy=Policy(initial_hold_s=0))
    controller, namespace = Controller(state, NOW), namespace_of(state)
    soft = controller.soft_state(namespace, NOW)
    first, second = ([*namespace.owned(name).items()] for name in ("e1", "e2"))

    apply_ok(state, cmd.acknowledge("e1", failed=first))
    while soft.verdicts.review is None:
        assert not controller.step(state, NOW, AT_MS).commands
    apply_ok(state, cmd.acknowledge("e2", failed=second))  # during the review
    settle(controller, state, NOW)

    assert len(soft.failures) == 40
    assert namespace.owned("e2").keys() == dict(first).keys()


@pytest.mark.parametrize(
    ("new_keys", "order"),
    [
        ([], [commands.StartHandoffs, commands.AssignShards]),
        (["new"], [commands.AssignShards, commands.StartHandoffs]),
    ],
)
def test_a_drain_goes_before_retries_but_after_other_shards_without_an_owner(new_keys, order):
    state = state_with(executors=3, shards=3, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.acknowledge("e2", failed=namespace_of(state).owned("e2").items()))
    apply_ok(state, cmd.declare_shards("0", *new_keys))
    apply_ok(state, cmd.drain("e1"))

    steps = settle(Controller(state, NOW), state, NOW)

    assert [type(command) for step in steps for command in step.commands] == order


def test_a_claim_that_is_settled_is_not_read_again():
    state = state_with(executors=1, shards=1)
    namespace = namespace_of(state)
    claims = Controller(state, NOW).soft_state(namespace, NOW).claims
    epoch = namespace.shards["0"].epoch
    claims.last_held["0"] = (epoch, "e1")
    claims.record_applied(namespace, cmd.adopt_claims("e1", ("0", epoch), is_held=False), adopted=1)
    assert not claims.last_held


def test_loads_are_not_read_again_for_a_shard_that_came_and_went(monkeypatch):
    state = state_with(executors=1, shards=2, kind=NamespaceKind.OPEN)
    controller, namespace = Controller(state, NOW), namespace_of(state)
    soft = controller.soft_state(namespace, NOW)
    reading = build_planner_input(namespace, soft, NOW)
    next(reading)
    apply_ok(state, cmd.declare_shards("new"))
    settle(controller, state, NOW)
    apply_ok(state, cmd.acknowledge("e1", failed=[("new", namespace.owned("e1")["new"])]))

    monkeypatch.setattr(type(soft.loads), "look_up", lambda *_: pytest.fail("read again"))
    assert {*run_to_completion(reading).holdings.by_executor["e1"].keys} == {"0", "1"}


def test_only_an_open_executor_that_lists_a_key_is_eligible():
    eligible = Eligible(None, ["e1", "e2"], unlisted={"key": frozenset({"e2"})})
    assert [name for name in ("e1", "e2", "e3") if eligible.allows("key", name)] == ["e1"]


def test_the_index_of_hosts_names_those_with_executors():
    namespace = namespace_of(state_with(executors=2, shards=1))
    hosts = {record.profile.host for record in namespace.executors.values()}
    assert {*namespace.locations(TargetKind.HOST)} == hosts
