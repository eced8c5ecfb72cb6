"""The controller places a large backlog of shards in bundles: groups that go to one executor.

Each step then wakes only a few executors, and the final placement must still be even.
`place_bundles` puts at most `size` shards in a bundle, and adds them to the totals in `fleet`.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.controller.bundles import place_bundles
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.model.policy import Policy
from coordinator.core.state.table import Table
from tests.core import command_builders as cmd
from tests.core.builders import namespace_of, shard_record, state_without_executors
from tests.core.command_builders import AT_MS
from tests.core.invariants import invariant_violations

POLICY = Policy(initial_hold_s=0.0, mass_failure_ratio=1.0)  # never delay placement or failover


def run_until_idle(state, controller, now):
    """Step and apply until nothing is left. Return the executors that got shards in each step."""
    targets = []
    while commands := controller.step(state, now, AT_MS).commands:
        for command in commands:
            controller.record_outcome(command, state.apply(command), state, now)
        targets.append(
            {p.executor for command in commands for p in getattr(command, "placements", ())}
        )
    assert invariant_violations(state) == []
    return targets


def state_with_unassigned_shards(capacities, shards, policy=POLICY):
    state = state_without_executors(shards=shards, policy=policy)
    for number, capacity in enumerate(capacities):
        state.apply(cmd.join(f"e{number}", capacity=capacity))
    return state


def test_first_placement_follows_capacities_and_pins():
    state = state_with_unassigned_shards(capacities=[1.0, 3.0] * 25, shards=5_000)
    pinned = next(iter(namespace_of(state).placeable))
    state.apply(cmd.pin(pinned, "e8"))
    # The first step places 1,000 shards in bundles of 64: 16 executors, plus the pinned one.
    assert len(run_until_idle(state, Controller(state, 0.0), 0.0)[0]) <= 17
    # The counts follow the alternating capacities of 1 and 3.
    assert [len(namespace_of(state).owned(f"e{n}")) for n in range(50)] == [50, 150] * 25
    assert shard_record(state, pinned).executor == "e8"


def test_ceilings_hold_with_a_backlog():
    state = state_with_unassigned_shards(
        capacities=[1.0] * 10, shards=2_500, policy=replace(POLICY, max_shards_per_executor=30)
    )
    controller = Controller(state, 0.0)
    for _ in range(5):
        run_until_idle(state, controller, 0.0)
    assert {len(namespace_of(state).owned(f"e{n}")) for n in range(10)} == {30}


def test_a_large_failover_evens_out_loads():
    state = state_with_unassigned_shards(capacities=[1.0] * 60, shards=12_000)
    controller, namespace, rng = Controller(state, 0.0), namespace_of(state), random.Random(1)
    run_until_idle(state, controller, 0.0)
    soft = controller.soft_state(namespace, 0.0)
    loads = {key: rng.expovariate(1_000) for key in namespace.shards}
    for number in range(60):
        soft.loads.record_loads(f"e{number}", loads, namespace.owned(f"e{number}"), 1.0)
    for number in range(40):  # e40 to e59 are not renewed, so their leases have expired at 10.2 s
        soft.leases.renew(f"e{number}", f"e{number}-1", ttl_s=10.0, received_at=9.0)
    # The first step wakes well under the 40 survivors.
    assert len(run_until_idle(state, controller, 10.2)[0]) <= 25
    totals = [sum(map(loads.get, namespace.owned(name))) for name in namespace.executors]
    assert totals == pytest.approx([sum(loads.values()) / 40] * 40, rel=0.02)


def test_a_heavy_shard_is_placed_alone():
    state = state_with_unassigned_shards(capacities=[1.0] * 3, shards=41)
    namespace = namespace_of(state)
    soft = Controller(state, 0.0).soft_state(namespace, 0.0)
    # Each record is (key, load, weight of the measurement).
    soft.loads.restore([(key, 500.0 if key == "7" else 1.0, 1.0) for key in namespace.shards], 0.0)
    fleet = build_fleet(namespace, soft, 0.0)
    assert place_bundles(soft, fleet, [], size=4) == []
    assert len(place_bundles(soft, fleet, [*namespace.shards.values()], size=4)) == 41
    # The 40 light shards are split between the other two.
    assert sorted(fleet.loads.values()) == [20.0, 20.0, 500.0]


def test_a_batch_of_only_heavy_shards_is_spread():
    state = state_with_unassigned_shards(capacities=[1.0] * 3, shards=100)
    namespace, heavy = namespace_of(state), ["0", "1", "2"]
    soft = Controller(state, 0.0).soft_state(namespace, 0.0)
    soft.loads.restore([(key, 50.0 if key in heavy else 1.0, 1.0) for key in namespace.shards], 0.0)
    fleet = build_fleet(namespace, soft, 0.0)
    place_bundles(soft, fleet, namespace.shards.get_all(heavy), size=8)
    assert [*fleet.counts.values()] == [1, 1, 1]


def test_a_namespace_without_executors_is_not_read_at_every_step(monkeypatch):
    state = state_without_executors(shards=10, policy=POLICY)
    monkeypatch.setattr(Table, "get_all", lambda *_: pytest.fail("the shards were read"))
    assert Controller(state, 0.0).step(state, 1.0, AT_MS).commands == ()
