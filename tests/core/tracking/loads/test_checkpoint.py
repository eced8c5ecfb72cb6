"""Writing load checkpoints, and restoring them on a new leader.

Every minute (`PERIOD_S`) the leader saves its smoothed loads in the log, one chunk per
`RecordLoads` command. The last complete checkpoint is `saved_loads.complete` in the replicated
state. Fine tuning (balancing that is not urgent) waits until the loads rest on enough reports, so a
restored checkpoint lets a new leader begin it sooner.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit.

The `at_ms` of a checkpoint is a wall-clock timestamp, whose value does not matter here.
"""

from itertools import pairwise

import pytest

from coordinator.core import commands
from coordinator.core.model.load_checkpoint import (
    CHUNK_BYTES,
    LoadCheckpoint,
    SavedLoads,
    unpack_chunk,
)
from coordinator.core.model.types import NamespaceKind
from coordinator.core.tracking.loads import checkpoint
from coordinator.core.tracking.loads.checkpoint import PERIOD_S, LoadCheckpointer
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.core.tracking.loads.vanished import VanishedLoads
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy, namespace_of, state_without_executors
from tests.core.controller_world import LEASE_S, World

HORIZON_S = 240.0
"""The period over which loads are smoothed."""
MEASURING_S = HORIZON_S / 2
"""How long loads are measured before fine tuning begins."""


LONG_KEYS = [f"{'k' * 240}{number}" for number in range(900)]
"""Keys that need several chunks."""


def world_with_uneven_loads(shards: int = 40) -> World:
    policy = balancer_policy(smoothing_horizon_s=HORIZON_S, cooldown_s=1.0)
    return World(executors=4, shards=shards, policy=policy, load_of=lambda key: 1.0 + int(key) % 5)


def smoothed_loads(world: World) -> dict[str, float]:
    return world.soft_state.loads.means()


def test_a_checkpoint_is_written_each_minute_if_there_are_new_reports() -> None:
    world = world_with_uneven_loads().run_for(2 * PERIOD_S + 5)
    assert len(world.leader_commands(commands.RecordLoads)) == 2
    world.partition(*world.executors)
    partitioned_at = world.now
    world.run_for(2 * PERIOD_S)
    # One more checkpoint may save the reports that arrived before the executors were partitioned.
    assert len(world.leader_commands(commands.RecordLoads, since=partitioned_at)) <= 1


def test_a_large_checkpoint_completes_within_its_period() -> None:
    state = state_without_executors(kind=NamespaceKind.OPEN)
    namespace = namespace_of(state)
    apply_ok(state, cmd.declare_shards(*LONG_KEYS))
    loads = LoadTracker(horizon_s=HORIZON_S, interval_s=2.0)
    loads.record_loads("e1", dict.fromkeys(LONG_KEYS, 1.0), owned=LONG_KEYS, now=0.0)
    checkpointer = LoadCheckpointer.begin(namespace, 0.0, VanishedLoads(loads))
    now, sent_at = 0.0, []
    while namespace.saved_loads.complete is None:
        for command in checkpointer.write(namespace, loads, now, at_ms=7):
            assert isinstance(command, commands.RecordLoads)
            sent_at.append(now)
            apply_ok(state, command)
            checkpointer.record_outcome(command, now, is_applied=True)
        now += 0.1
    saved = namespace.saved_loads.complete
    assert len(saved.chunks) > 3
    assert all(len(chunk) <= CHUNK_BYTES for chunk in saved.chunks)
    saved_keys = [key for chunk in saved.chunks for key, _mean, _weight in unpack_chunk(chunk)]
    assert sorted(saved_keys) == sorted(LONG_KEYS)
    # The chunks are spread over the period instead of being sent in one burst.
    shortest_gap_s = min(later - earlier for earlier, later in pairwise(sent_at))
    assert shortest_gap_s > PERIOD_S / 2 / len(sent_at)
    assert sent_at[-1] - sent_at[0] < PERIOD_S


def test_a_checkpoint_is_truncated_at_the_chunk_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint, "CHUNKS_MAX", 2)
    state = state_without_executors(kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.declare_shards(*LONG_KEYS))
    chunks = list(checkpoint._chunk_keys(namespace_of(state)))
    assert [is_last for _, is_last in chunks] == [False, True]
    assert 0 < sum(len(chunk) for chunk, _ in chunks) < len(LONG_KEYS)


def test_a_new_leader_restores_loads_and_tunes_early() -> None:
    world = world_with_uneven_loads().run_for(MEASURING_S + 2 * PERIOD_S)
    saved_loads = smoothed_loads(world)
    world.elect_leader()
    world.run_for(seconds=1.0)
    assert smoothed_loads(world) == pytest.approx(saved_loads, rel=0.01)
    soft = world.soft_state
    # Fine tuning may begin within one lease of the election, instead of after MEASURING_S.
    # `tuning_from` is when it may begin, and `began_at` is when this leader took over.
    assert soft.balancer.tuning_from <= soft.began_at + world.namespace.info.policy.lease_ttl_s


def test_a_checkpoint_of_too_few_reports_does_not_start_fine_tuning_early() -> None:
    world = world_with_uneven_loads().run_for(PERIOD_S + 10)
    assert world.namespace.saved_loads.complete is not None
    world.elect_leader()
    world.run_for(seconds=1.0)
    soft = world.soft_state
    # The checkpoint covers only a minute, so the new leader measures for all of MEASURING_S.
    assert soft.balancer.tuning_from > soft.began_at + MEASURING_S - 1


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_new_executor_gets_a_shard_soon_after_an_election(*, has_checkpoint: bool) -> None:
    """A join starts an urgent rebalance, which does not wait for `MEASURING_S`."""
    world = world_with_uneven_loads().run_for(MEASURING_S + 2 * PERIOD_S)
    if not has_checkpoint:
        world.namespace.saved_loads = SavedLoads()
    world.elect_leader()
    world.add_executor("e5")
    took_s = world.run_until(lambda w: w.shard_counts.get("e5", 0) > 0, within_s=MEASURING_S)
    # A new leader makes its first balancing pass after one lease.
    assert took_s < LEASE_S + 1


def test_a_checkpoint_starts_over_if_the_commit_of_a_chunk_is_in_doubt() -> None:
    world = world_with_uneven_loads().run_for(seconds=20.0)
    checkpointer, loads = world.soft_state.checkpoint, world.soft_state.loads
    due_at = world.now + PERIOD_S
    # The first call only begins the checkpoint. The second is due at once, and returns a chunk.
    assert checkpointer.write(world.namespace, loads, due_at, at_ms=1) == []
    assert checkpointer.next_at <= due_at
    (command,) = checkpointer.write(world.namespace, loads, due_at, at_ms=1)
    unknown_outcome = None
    world.controller.record_outcome(command, unknown_outcome, world.state, due_at)
    assert checkpointer.writing is None  # that checkpoint is abandoned
    world.run_for(3 * PERIOD_S)
    assert world.namespace.saved_loads.complete is not None


def test_a_corrupt_chunk_is_skipped() -> None:
    world = world_with_uneven_loads(shards=3)
    world.namespace.saved_loads = SavedLoads(LoadCheckpoint(at_ms=1, chunks=(b"noise",)))
    world.elect_leader()
    world.run_for(seconds=20.0)
    # The new leader did not fail on the chunk: every shard runs, and no handoff is open.
    assert world.is_settled()
