"""The controller places a large backlog of shards in bundles: groups that go to one executor.

Each step then gives shards to only a few executors, whose long polls it wakes. The final placement
must still be even. `place_bundles` puts at most `size` shards in a bundle, and adds them to the
per-executor totals in `fleet`.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.placement.bundles import place_bundles
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.state.table import Table
from tests.core import command_builders as cmd
from tests.core.builders import namespace_of, shard_record, state_without_executors
from tests.core.command_builders import AT_MS
from tests.core.invariants import invariant_violations

POLICY = Policy(initial_hold_s=0.0, mass_failure_ratio=1.0)  # never delay placement or failover


def place_all(state, controller, *, now=0.0):
    """Step until no commands are left. Return, for each step, the executors that got shards."""
    targets_per_step = []
    while step_commands := controller.step(state, now, AT_MS).commands:
        targets = set()
        for command in step_commands:
            controller.record_outcome(command, state.apply(command), state, now)
            targets |= {placement.executor for placement in getattr(command, "placements", ())}
        targets_per_step.append(targets)
    assert invariant_violations(state) == []
    return targets_per_step


def soft_state_with_loads(state, loads):
    """The soft state of a new leader that knows these loads, by shard key."""
    soft = Controller(state, now=0.0).soft_state(namespace_of(state), now=0.0)
    weight = 1.0  # how much the measurement counts in the smoothed load
    soft.loads.restore([(key, load, weight) for key, load in loads.items()], now=0.0)
    return soft


def state_with_unassigned_shards(capacities, shards, policy=POLICY):
    """The executors e0, e1, ... have the given capacities."""
    state = state_without_executors(shards=shards, policy=policy)
    for number, capacity in enumerate(capacities):
        state.apply(cmd.join(f"e{number}", capacity=capacity))
    return state


def test_first_placement_follows_capacities_and_pins():
    state = state_with_unassigned_shards(capacities=[1.0, 3.0] * 25, shards=5_000)
    pinned = next(iter(namespace_of(state).placeable))
    state.apply(cmd.pin(pinned, "e8"))
    # The first step places 1,000 shards in bundles of 80: 13 executors, plus the pinned one.
    first_targets, *_ = place_all(state, Controller(state, now=0.0))
    assert len(first_targets) <= 13 + 1
    # The counts follow the alternating capacities of 1 and 3.
    assert [len(namespace_of(state).owned(f"e{n}")) for n in range(50)] == [50, 150] * 25
    assert shard_record(state, pinned).executor == "e8"


@pytest.mark.heavy
@pytest.mark.parametrize("shares", [[2_500] * 4, [50, 2_000] * 3, [10] * 20 + [8_000]])
def test_the_largest_bundles_give_no_executor_more_than_its_share(shares):
    state = state_with_unassigned_shards(capacities=map(float, shares), shards=sum(shares))
    place_all(state, Controller(state, now=0.0))
    assert [len(namespace_of(state).owned(f"e{n}")) for n in range(len(shares))] == shares


def test_ceilings_hold_with_a_backlog():
    state = state_with_unassigned_shards(
        capacities=[1.0] * 10, shards=2_500, policy=replace(POLICY, max_shards_per_executor=30)
    )
    controller = Controller(state, now=0.0)
    for _ in range(5):  # further steps must not exceed the ceiling either
        place_all(state, controller)
    assert {len(namespace_of(state).owned(f"e{n}")) for n in range(10)} == {30}


def test_a_large_failover_evens_out_loads():
    state = state_with_unassigned_shards(capacities=[1.0] * 60, shards=12_000)
    controller, namespace = Controller(state, now=0.0), namespace_of(state)
    place_all(state, controller)
    soft = controller.soft_state(namespace, now=0.0)
    rng = random.Random(1)
    loads = {key: rng.expovariate(1_000) for key in namespace.shards}
    for name in namespace.executors:
        soft.loads.record_loads(name, loads, namespace.owned(name), now=1.0)
    # The other 20 executors are not renewed, so their leases of 10 s have expired at 10.2 s.
    survivors = [f"e{number}" for number in range(40)]
    for name in survivors:
        soft.leases.renew(name, cmd.first_incarnation(name), ttl_s=10.0, received_at=9.0)
    first_targets, *_ = place_all(state, controller, now=10.2)
    assert len(first_targets) <= 25  # well under the number of survivors
    totals = {
        name: sum(loads[key] for key in namespace.owned(name)) for name in namespace.executors
    }
    fair_load = sum(loads.values()) / len(survivors)
    assert totals == pytest.approx(dict.fromkeys(survivors, fair_load), rel=0.02)


def test_a_heavy_shard_is_placed_alone():
    state = state_with_unassigned_shards(capacities=[1.0] * 3, shards=41)
    namespace = namespace_of(state)
    soft = soft_state_with_loads(
        state, {key: 500.0 if key == "7" else 1.0 for key in namespace.shards}
    )
    fleet = build_fleet(namespace, soft, now=0.0)
    assert place_bundles(soft, fleet, [], size=4) == []  # an empty backlog places nothing
    assert len(place_bundles(soft, fleet, [*namespace.shards.values()], size=4)) == 41
    # The 40 light shards are split between the other two.
    assert sorted(fleet.loads.values()) == [20.0, 20.0, 500.0]


def test_a_batch_of_only_heavy_shards_is_spread():
    state = state_with_unassigned_shards(capacities=[1.0] * 3, shards=100)
    namespace, heavy = namespace_of(state), ["0", "1", "2"]
    soft = soft_state_with_loads(
        state, {key: 50.0 if key in heavy else 1.0 for key in namespace.shards}
    )
    fleet = build_fleet(namespace, soft, now=0.0)
    place_bundles(soft, fleet, namespace.shards.get_all(heavy), size=8)
    assert [*fleet.counts.values()] == [1, 1, 1]


def test_a_step_reads_no_shards_while_there_is_no_executor(monkeypatch):
    state = state_without_executors(shards=10, policy=POLICY)
    monkeypatch.setattr(Table, "get_all", lambda *_: pytest.fail("the shards were read"))
    assert Controller(state, now=0.0).step(state, now=1.0, at_ms=AT_MS).commands == ()
