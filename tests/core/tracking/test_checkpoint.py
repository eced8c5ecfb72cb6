"""Writing load checkpoints, and restoring them on a new leader.

Every `PERIOD_S` the leader saves its smoothed loads in the log, one chunk per `RecordLoads`
command. Fine tuning (balancing that is not urgent) waits until the loads rest on enough reports, so
a restored checkpoint lets a new leader begin it sooner. `World` simulates one leader and its
executors in virtual time, and `world.soft_state` is the leader's in-memory state.

The world's executors (`members`) are e1 to e4. `world.leader_commands(kind)` lists the leader's
commands of that kind, `world.elect_leader()` starts a new leader with an empty soft state, and
`world.shard_counts` has the number of shards per executor. The last fully written checkpoint is
`saved_loads.complete` in the replicated state.
"""

from dataclasses import replace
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
from tests.core.builders import apply_ok, balancer_policy, namespace_of, state_without_executors
from tests.core.command_builders import NS
from tests.core.controller_world import World, fast_balancing_policy

HORIZON_S = 240.0
SAMPLE_S = HORIZON_S / 2
"""How long loads are measured before fine tuning begins."""


def uneven_load(key: str) -> float:
    return 1.0 + int(key) % 5


def build_world(shards: int = 40, **policy: float) -> World:
    fields = {"smoothing_horizon_s": HORIZON_S, "cooldown_s": 1.0, **policy}
    return World(
        executors=4,
        shards=shards,
        policy=replace(fast_balancing_policy(), balancer=balancer_policy(**fields).balancer),
        load_of=uneven_load,
    )


def leader_loads(world: World) -> dict[str, float]:
    return world.soft_state.loads.means()


def test_a_checkpoint_is_written_each_minute_if_there_are_new_reports() -> None:
    world = build_world().run_for(2 * PERIOD_S + 5)
    assert len(world.leader_commands(commands.RecordLoads)) == 2
    for member in world.executors.values():
        member.is_partitioned = True
    cut_off_at = world.now
    world.run_for(2 * PERIOD_S)
    # One more checkpoint may save the reports that arrived before the executors were cut off.
    assert len(world.leader_commands(commands.RecordLoads, since=cut_off_at)) <= 1


def test_a_large_checkpoint_completes_within_its_period() -> None:
    state = state_without_executors(kind=NamespaceKind.OPEN)
    keys = [f"{'k' * 240}{number}" for number in range(900)]
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=tuple(keys)))
    loads = LoadTracker(horizon_s=HORIZON_S, interval_s=2.0)
    loads.record_loads("e1", dict.fromkeys(keys, 1.0), owned=keys, now=0.0)
    checkpointer = LoadCheckpointer.begin(namespace_of(state), 0.0)
    now, sent_at = 0.0, []
    while namespace_of(state).saved_loads.complete is None:
        for command in checkpointer.write(namespace_of(state), loads, now, at_ms=7):
            assert isinstance(command, commands.RecordLoads)
            sent_at.append(now)
            apply_ok(state, command)
            checkpointer.record_outcome(command, now, is_applied=True)
        now += 0.1
    saved = namespace_of(state).saved_loads.complete
    assert len(saved.chunks) > 3
    assert all(len(chunk) <= CHUNK_BYTES for chunk in saved.chunks)
    saved_keys = [key for chunk in saved.chunks for key, _, _ in unpack_chunk(chunk)]
    assert sorted(saved_keys) == sorted(keys)
    # The chunks are spread over the period instead of being sent in one burst.
    shortest_gap_s = min(later - earlier for earlier, later in pairwise(sent_at))
    assert shortest_gap_s > PERIOD_S / 2 / len(sent_at)
    assert sent_at[-1] - sent_at[0] < PERIOD_S


def test_a_checkpoint_is_truncated_at_the_chunk_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint, "CHUNKS_MAX", 2)
    state = state_without_executors(kind=NamespaceKind.OPEN)
    keys = [f"{'k' * 240}{number}" for number in range(900)]
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=tuple(keys)))
    chunks = list(checkpoint._chunk_keys(namespace_of(state)))
    assert [is_last for _, is_last in chunks] == [False, True]
    assert 0 < sum(len(chunk) for chunk, _ in chunks) < len(keys)


def test_a_new_leader_restores_loads_and_tunes_early() -> None:
    world = build_world().run_for(SAMPLE_S + 2 * PERIOD_S)
    saved_loads = leader_loads(world)
    world.elect_leader()
    world.run_for(seconds=1.0)
    assert set(leader_loads(world)) == set(saved_loads)
    for key, load in leader_loads(world).items():
        assert abs(load - saved_loads[key]) < 0.01 * saved_loads[key]
    soft = world.soft_state
    # Fine tuning may begin within one lease of the election, instead of after SAMPLE_S.
    # `tuning_from` is when it may begin, and `began_at` is when this leader took over.
    assert soft.balancer.tuning_from <= soft.began_at + world.namespace.info.policy.lease_ttl_s


def test_a_checkpoint_of_too_few_reports_does_not_start_fine_tuning_early() -> None:
    world = build_world().run_for(PERIOD_S + 10)
    assert world.namespace.saved_loads.complete is not None
    world.elect_leader()
    world.run_for(seconds=1.0)
    soft = world.soft_state
    # The checkpoint covers only a minute, so the new leader measures for all of SAMPLE_S.
    assert soft.balancer.tuning_from > soft.began_at + SAMPLE_S - 1


def test_a_new_executor_gets_a_shard_soon_after_an_election() -> None:
    world = build_world().run_for(SAMPLE_S + 2 * PERIOD_S)
    world.elect_leader()
    world.add_executor("e5")
    took_s = world.run_until(lambda w: w.shard_counts.get("e5", 0) > 0, SAMPLE_S)
    # Without the checkpoint, the leader would measure loads for SAMPLE_S (120 s) before tuning.
    assert took_s < 60.0


def test_a_checkpoint_starts_over_if_the_commit_of_a_chunk_is_in_doubt() -> None:
    world = build_world().run_for(seconds=20.0)
    soft = world.soft_state
    at_ms = 1
    # The first call only begins the checkpoint. The second returns its first chunk.
    assert soft.checkpoint.write(world.namespace, soft.loads, world.now + PERIOD_S, at_ms) == []
    assert soft.checkpoint.next_at <= world.now + PERIOD_S  # at once, in the next step
    (command,) = soft.checkpoint.write(world.namespace, soft.loads, world.now + PERIOD_S, at_ms)
    # None means that the leader does not know whether the command was committed.
    world.controller.record_outcome(command, None, world.state, world.now + PERIOD_S)
    assert soft.checkpoint.writing is None  # abandoned, and a later one completes
    world.run_for(3 * PERIOD_S)
    assert world.namespace.saved_loads.complete is not None


def test_a_corrupt_chunk_is_skipped() -> None:
    world = build_world(shards=3)
    world.namespace.saved_loads = SavedLoads(LoadCheckpoint(at_ms=1, chunks=(b"noise",)))
    world.elect_leader()
    world.run_for(seconds=20.0)
    # The new leader did not fail on the chunk: every shard runs, and no handoff is open.
    assert world.is_settled()
