"""How the loads and saturation signals in heartbeats reach the leader's soft state.

Saturation signals (`ProcessSignals`) are signs that an executor's process is overloaded, such as
its backlog of work.

`soft.loads.smoothed(key)` is a shard's mean load, or None if it is unmeasured. `soft.reports.keys`
has the keys that each executor last listed. An executor in `soft.reports.steady` owned every shard
that it last reported, so its next report may skip the checks of ownership. That is the *fast path*
in this module; it is unrelated to that of the HTTP server.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. `World` runs the real controller against simulated executors in
virtual time.
"""

import gc
import random

import pytest

from coordinator.core.balancing.decisions.decide import decide
from coordinator.core.balancing.trackers.state import Facts
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.model.types import NamespaceKind
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
)
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.heartbeats import (
    NOW,
    build_heartbeat,
    new_soft_state,
    reported_loads,
)


def report_loads(state, soft, loads, *, executor="e1", sequence=1, after_s=0.0) -> None:
    """Record a heartbeat with these loads by shard key, `after_s` into the leader's term."""
    shards = reported_loads(loads)
    heartbeat = build_heartbeat(executor, sequence, shards=shards, received_at=NOW + after_s)
    record_heartbeat(namespace_of(state), soft, heartbeat)


def test_loads_in_a_heartbeat_with_a_repeated_sequence_number_are_ignored() -> None:
    state = state_with(executors=1, shards=2)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 2.0, "1": None}, sequence=1)
    report_loads(state, soft, {"0": 9.0}, sequence=1, after_s=1)
    assert soft.loads.smoothed("0") == pytest.approx(2.0)
    assert soft.loads.smoothed("1") is None


def test_a_shard_dropped_from_the_report_counts_as_zero() -> None:
    state = state_with(executors=1, shards=2)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 2.0, "1": 2.0}, sequence=1)
    report_loads(state, soft, {"0": 2.0}, sequence=2, after_s=2)
    assert soft.loads.smoothed("0") == pytest.approx(2.0)
    # The mean of shard "1" now combines the reported 2 with an implied 0.
    assert 0.0 < soft.loads.smoothed("1") < 2.0


def test_a_shard_that_is_stopped_for_a_handoff_keeps_its_load() -> None:
    state = state_with(executors=2, shards=2)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 2.0}, sequence=1)
    start_handoff(state, "0", target="e2")
    report_loads(state, soft, {}, sequence=2, after_s=2)
    assert soft.loads.smoothed("0") == pytest.approx(2.0)


def test_a_newly_assigned_shard_missing_from_the_report_is_unmeasured() -> None:
    state = state_with(executors=1, shards=2)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 2.0}, sequence=1)
    assert soft.loads.smoothed("1") is None


def test_a_load_reported_for_someone_elses_shard_is_ignored() -> None:
    state = state_with(executors=2, shards=2)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 1.0, "1": 99.0})
    assert soft.loads.smoothed("1") is None


def test_a_moved_shard_in_an_unchanged_report_is_a_stray_and_its_load_is_ignored() -> None:
    state = state_with(executors=2, shards=2)
    soft = new_soft_state(state)
    moved = "0"
    unchanged_report = {moved: 1.0}
    # Identical reports put e1 on the fast path.
    for number in range(3):
        report_loads(state, soft, unchanged_report, sequence=number, after_s=number)
    # `steady` records the revision of the assignments that the report matched.
    assert soft.reports.steady == {"e1": namespace_of(state).assignments_revision("e1")}
    # The shard moves to e2, but e1 goes on reporting it.
    start_handoff(state, moved, target="e2")
    acknowledge_release(state, moved)
    assert moved not in namespace_of(state).owned("e1")
    # An entry is (key, mean, weight), so any accepted report would change it.
    before = soft.loads.entries([moved])
    report_loads(state, soft, unchanged_report, sequence=4, after_s=4)
    assert soft.loads.entries([moved]) == before
    assert len(soft.strays) == 1
    # The next identical report does not update its load through the fast path either.
    report_loads(state, soft, unchanged_report, sequence=5, after_s=5)
    assert soft.loads.entries([moved]) == before


def test_saturation_signals_are_kept_until_the_executor_is_gone() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    record_heartbeat(namespace_of(state), soft, build_heartbeat(process=ProcessSignals(backlog=3)))
    assert soft.loads.process("e1") == ProcessSignals(backlog=3)
    soft.forget_executor("e1", "e1-1")
    assert soft.loads.process("e1") is None


def test_loads_are_cpu_alone_while_another_executor_sends_no_busy_ratio() -> None:
    state = state_with(executors=2, shards=1)
    namespace, soft = namespace_of(state), new_soft_state(state)
    record_heartbeat(namespace, soft, build_heartbeat(process=ProcessSignals(busy_ratio=0.0)))
    record_heartbeat(namespace, soft, build_heartbeat("e2", joining=True))
    assert not soft.reports.wants_cpu_loads("e1")
    record_heartbeat(namespace, soft, build_heartbeat("e2", process=ProcessSignals(0.5)))
    assert soft.reports.wants_cpu_loads("e1")
    soft.forget_executor("e2", "e2-1")
    assert not soft.reports.wants_cpu_loads("e1")


@pytest.mark.parametrize(
    ("slots", "capacity", "waits"), [(10, 10, True), (10, 1, False), (0, 10, False)]
)
def test_balancing_waits_briefly_when_slots_become_a_capacity(slots, capacity, waits) -> None:
    state = state_with(executors=2, shards=1)
    namespace, soft = namespace_of(state), new_soft_state(state)
    heartbeat = build_heartbeat(
        profile=cmd.executor_profile("e1", capacity=capacity),
        process=ProcessSignals(job_slots=slots),
    )
    soft.reports.announce_update(namespace, heartbeat)
    reasons = [
        decide(namespace, soft, heartbeat.received_at + s, 0, Facts()).not_tuning for s in (3, 5)
    ]
    assert reasons == ["listening" if waits else "", ""]


def test_forgetting_an_old_incarnation_keeps_the_signals_of_its_successor() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    record_heartbeat(
        namespace_of(state),
        soft,
        build_heartbeat(incarnation="e1-2", process=ProcessSignals(backlog=3)),
    )
    soft.forget_executor("e1", "e1-1")
    assert soft.loads.process("e1") is not None


def test_resetting_an_executor_forgets_its_reported_keys() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    report_loads(state, soft, {"0": 1.0})
    assert "e1" in soft.reports.keys
    soft.reports.reset("e1")
    assert "e1" not in soft.reports.keys


def test_the_garbage_collector_does_not_track_reported_keys() -> None:
    """Every tracked container of keys would lengthen the leader's garbage collection pauses."""
    state = state_with(executors=1, shards=3)
    soft = new_soft_state(state)
    for sequence in (1, 2):
        report_loads(
            state, soft, {"0": 1.0, "1": 1.0, "2": 1.0}, sequence=sequence, after_s=sequence
        )
    gc.collect()
    last_report = soft.loads.last_report("e1")
    assert last_report is not None
    assert len(last_report.keys) == len(soft.reports.keys["e1"]) == 3
    assert not gc.is_tracked(last_report.keys)
    assert not gc.is_tracked(soft.reports.keys["e1"])


def test_loads_of_retired_shards_are_forgotten_with_the_next_pass() -> None:
    world = World(executors=1, shards=4, policy=fast_balancing_policy(), kind=NamespaceKind.OPEN)
    world.run_until_settled()
    world.run_for(seconds=15)
    soft = world.soft_state
    assert len(soft.loads) == 4
    for key in ("0", "1"):
        world.apply_command(cmd.retire(key))
    world.run_for(seconds=5)
    assert sorted(soft.loads.means()) == ["2", "3"]


def test_reported_keys_reuse_the_strings_of_the_replicated_state() -> None:
    state = state_with(executors=1, shards=0)
    # The key has several characters, because Python may share all strings of one character.
    apply_ok(state, cmd.declare_shards("tenant"))
    apply_ok(state, cmd.assign_shards(("tenant", "e1")))
    soft = new_soft_state(state)
    (own_key,) = namespace_of(state).owned("e1")
    equal_copy = "".join([*own_key])  # as decoded from a request
    assert equal_copy is not own_key
    report_loads(state, soft, {equal_copy: 1.0})
    last_report = soft.loads.last_report("e1")
    assert last_report is not None
    assert last_report.keys[0] is own_key
    assert soft.reports.keys["e1"] is last_report.keys


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(20))
def test_the_fast_path_matches_the_general_path_as_assignments_change(seed: int) -> None:
    rng, state = random.Random(seed), state_with(executors=3, shards=30)
    fast, general = new_soft_state(state), new_soft_state(state)
    keys = [*namespace_of(state).shards]
    known_assignments: dict[str, list[str]] = {name: [] for name in namespace_of(state).executors}
    for turn in range(1, 80):
        name, key = rng.choice([*known_assignments]), rng.choice(keys)
        if rng.random() < 0.4 and shard_record(state, key).executor != name:
            start_handoff(state, key, target=name)
            acknowledge_release(state, key)
        if rng.random() < 0.7:  # otherwise it has not received its new assignments yet
            known_assignments[name] = [*namespace_of(state).owned(name)]
        report = {known_key: rng.random() for known_key in known_assignments[name]}
        general.reports.steady.clear()  # disables the fast path
        for soft in (fast, general):
            report_loads(state, soft, report, executor=name, sequence=turn, after_s=turn)
        assert fast.loads.entries(keys) == general.loads.entries(keys)
        assert fast.reports.keys == general.reports.keys
        assert len(fast.strays) == len(general.strays)
        # The executor's cached totals match the loads of its shards.
        loads = general.loads.loads_of([*namespace_of(state).owned(name)])
        totals = fast.totals.of(namespace_of(state), name)
        assert totals.shards == len(loads)
        assert totals.unmeasured == loads.count(None)
        assert totals.load == pytest.approx(sum(load for load in loads if load is not None))
