"""Writing load checkpoints, and restoring them on a new leader."""

from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core import commands as c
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
from tests.core.builders import NS, applied, balancer, empty, namespace_of
from tests.core.controller_world import World, quick_policy

HORIZON_S = 240.0
SAMPLE_S = HORIZON_S / 2


def uneven(key: str) -> float:
    return 1.0 + int(key) % 5


def build_world(shards: int = 40, **policy: float) -> World:
    fields = {"smoothing_horizon_s": HORIZON_S, "cooldown_s": 1.0, **policy}
    return World(
        4, shards, policy=replace(quick_policy(), balancer=balancer(**fields).balancer), load=uneven
    )


def leader_loads(world: World) -> dict[str, float]:
    return world.soft.loads.means()


def test_a_checkpoint_is_written_each_minute_if_there_are_new_reports() -> None:
    busy = build_world().run(2 * PERIOD_S + 5)
    assert len(busy.sent(c.RecordLoads)) == 2
    for member in busy.members.values():
        member.is_cut_off = True
    before = busy.now
    busy.run(2 * PERIOD_S)
    assert len(busy.sent(c.RecordLoads, since=before)) <= 1


def test_a_large_checkpoint_completes_within_its_period() -> None:
    state = empty(kind=NamespaceKind.OPEN)
    keys = [f"{'k' * 240}{number}" for number in range(900)]
    applied(state, c.DeclareShards(namespace=NS, keys=tuple(keys)))
    loads = LoadTracker(HORIZON_S, 2.0)
    loads.record_loads("e1", dict.fromkeys(keys, 1.0), keys, 0.0)
    record = LoadCheckpointer.begin(namespace_of(state), 0.0)
    now, sent = 0.0, []
    while namespace_of(state).saved_loads.complete is None:
        for command in record.write(namespace_of(state), loads, now, 7):
            assert isinstance(command, c.RecordLoads)
            sent.append(now)
            applied(state, command)
            record.record_outcome(command, now, is_applied=True)
        now += 0.1
    sweep = namespace_of(state).saved_loads.complete
    assert len(sweep.chunks) > 3
    assert all(len(chunk) <= CHUNK_BYTES for chunk in sweep.chunks)
    result = [key for chunk in sweep.chunks for key, _, _ in unpack_chunk(chunk)]
    assert sorted(result) == sorted(keys)
    assert min(later - at for at, later in pairwise(sent)) > PERIOD_S / 2 / len(sent)
    assert sent[-1] - sent[0] < PERIOD_S


def test_a_checkpoint_is_truncated_at_the_chunk_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint, "CHUNKS_MAX", 2)
    state = empty(kind=NamespaceKind.OPEN)
    keys = [f"{'k' * 240}{number}" for number in range(900)]
    applied(state, c.DeclareShards(namespace=NS, keys=tuple(keys)))
    sweep = list(checkpoint._chunk_keys(namespace_of(state)))
    assert [is_last for _, is_last in sweep] == [False, True]
    assert 0 < sum(len(chunk) for chunk, _ in sweep) < len(keys)


def test_a_new_leader_restores_loads_and_tunes_early() -> None:
    warm = build_world().run(SAMPLE_S + 2 * PERIOD_S)
    saved_loads = leader_loads(warm)
    warm.elect()
    warm.run(1.0)
    assert set(leader_loads(warm)) == set(saved_loads)
    for key, load in leader_loads(warm).items():
        assert abs(load - saved_loads[key]) < 0.01 * saved_loads[key]
    soft = warm.soft
    assert soft.balancer.tuning_from <= soft.began_at + warm.namespace.info.policy.lease_ttl_s


def test_a_short_saved_sample_does_not_shorten_the_wait() -> None:
    cold = build_world().run(PERIOD_S + 10)
    assert cold.namespace.saved_loads.complete is not None
    cold.elect()
    cold.run(1.0)
    soft = cold.soft
    assert soft.balancer.tuning_from > soft.began_at + SAMPLE_S - 1


def test_a_newcomer_is_filled_soon_after_an_election() -> None:
    late = build_world().run(SAMPLE_S + 2 * PERIOD_S)
    late.elect()
    late.add("e5")
    took_s = late.run_until(lambda w: w.counts.get("e5", 0) > 0, SAMPLE_S)
    assert took_s < 60.0


def test_an_unknown_outcome_restarts_the_checkpoint() -> None:
    lossy = build_world().run(20.0)
    soft = lossy.soft
    at_ms = 1
    assert soft.checkpoint.write(lossy.namespace, soft.loads, lossy.now + PERIOD_S, at_ms) == []
    assert soft.checkpoint.next_at <= lossy.now + PERIOD_S  # at once, in the next step
    (command,) = soft.checkpoint.write(lossy.namespace, soft.loads, lossy.now + PERIOD_S, at_ms)
    lossy.controller.record_outcome(command, None, lossy.state, lossy.now + PERIOD_S)
    assert soft.checkpoint.writing is None
    lossy.run(3 * PERIOD_S)
    assert lossy.namespace.saved_loads.complete is not None


def test_a_corrupt_chunk_is_skipped() -> None:
    odd = build_world(3)
    odd.namespace.saved_loads = SavedLoads(LoadCheckpoint(1, (b"noise",)))
    odd.elect()
    odd.run(20.0)
    assert odd.is_settled()
