"""Queries of past shard owners, including times that are no longer stored.

`namespace.tenures` is a bounded history with one record per change of a shard's owner or epoch. Its
`forgotten_ms` is the time of the newest dropped record. Namespaces here are created at `AT_MS`.

`owner_at` answers who owned a shard at a given time, and for which period. Its `known_from_ms` is
the earliest time for which the result is known.
"""

from dataclasses import replace

import pytest

from coordinator.core.model import ownership_history
from coordinator.core.model.ownership_history import OwnerAtTime, OwnershipHistory, OwnershipRecord
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    epoch_of,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS
from tests.store.encoding import decode_snapshot


def owner_at(state: ClusterState, key: str, moment_ms: int) -> OwnerAtTime:
    namespace = namespace_of(state)
    return namespace.tenures.owner_at(shard_record(state, key), namespace.info, moment_ms)


def assign_at(state: ClusterState, key: str, executor: str, at_ms: int) -> int:
    """Assign the shard at the given time, and return its new epoch."""
    apply_ok(state, cmd.assign_shards((key, executor), at_ms=at_ms))
    return epoch_of(state, key)


def test_owner_at_returns_epoch_and_period() -> None:
    state = state_with(executors=2, shards=1, are_placed=False)
    first_epoch = assign_at(state, "0", "e1", AT_MS + 10)
    apply_ok(state, replace(cmd.close_incarnation("e1"), at_ms=AT_MS + 20))
    second_epoch = assign_at(state, "0", "e2", AT_MS + 30)
    # The queried time, then the expected owner, epoch and period. Times are ms after `AT_MS`.
    for moment, owner, expected_epoch, since, until in (
        (0, None, 0, 0, 10),
        (9, None, 0, 0, 10),
        (10, "e1", first_epoch, 10, 20),
        (19, "e1", first_epoch, 10, 20),
        (20, None, 0, 20, 30),
        (30, "e2", second_epoch, 30, None),
        (9_999, "e2", second_epoch, 30, None),
    ):
        assert owner_at(state, "0", AT_MS + moment) == OwnerAtTime(
            is_known=True,
            executor=owner,
            epoch=expected_epoch,
            since_ms=AT_MS + since,
            until_ms=None if until is None else AT_MS + until,
            known_from_ms=AT_MS,
        )


def test_owner_is_unknown_before_namespace_creation() -> None:
    state = state_with(executors=1, shards=1)
    assert owner_at(state, "0", AT_MS - 1) == OwnerAtTime(is_known=False, known_from_ms=AT_MS)


def test_handoff_and_restart_are_recorded() -> None:
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    before = len(namespace.tenures)
    # The start of a handoff adds no record, but its completion does.
    start_handoff(state, "0", target="e2")
    assert len(namespace.tenures) == before
    acknowledge_release(state, "0")
    assert len(namespace.tenures) == before + 1
    # A restart adds a record with the same owner and a new epoch.
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    apply_ok(state, cmd.inherit_shards("e2"))
    history = namespace.tenures.of("0")
    assert [record.executor for record in history] == ["e1", "e2", "e2"]
    assert history[-1].epoch == epoch_of(state, "0") > history[-2].epoch


def test_retired_shard_has_no_owner_until_reassigned() -> None:
    state = state_without_executors()
    apply_ok(state, cmd.join("e1"))
    apply_ok(state, cmd.declare_shards("a"))
    first_epoch = assign_at(state, "a", "e1", AT_MS)
    apply_ok(state, cmd.retire("a"))
    acknowledge_release(state, "a")
    apply_ok(state, cmd.declare_shards("a"))
    second_epoch = assign_at(state, "a", "e1", AT_MS + 1)
    history = [(record.executor, record.epoch) for record in namespace_of(state).tenures.of("a")]
    assert history == [("e1", first_epoch), (None, 0), ("e1", second_epoch)]


def test_dropped_history_is_reported_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", 2)
    state = state_with(executors=2, shards=3, are_placed=False)
    assign_at(state, "0", "e1", AT_MS + 10)
    assign_at(state, "1", "e1", AT_MS + 20)
    assign_at(state, "2", "e1", AT_MS + 30)
    assert len(namespace_of(state).tenures) == 2
    assert namespace_of(state).tenures.forgotten_ms == AT_MS + 10
    # Shard 0's history was dropped, but the shard itself stores when its current owner began.
    result = owner_at(state, "0", AT_MS + 10)
    assert (result.executor, result.since_ms) == ("e1", AT_MS + 10)
    assert owner_at(state, "0", AT_MS + 9) == OwnerAtTime(is_known=False, known_from_ms=AT_MS + 10)
    # Nothing is known before a shard's oldest stored change.
    assert owner_at(state, "1", AT_MS + 19) == OwnerAtTime(is_known=False, known_from_ms=AT_MS + 20)


def test_a_shard_without_records_is_known_to_be_unowned_only_since_the_last_dropped_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", 1)
    state = state_with(executors=2, shards=3, are_placed=False)
    assign_at(state, "0", "e1", AT_MS + 10)
    assign_at(state, "1", "e1", AT_MS + 11)  # drops the record of shard 0
    # Shard 2 was never assigned.
    result = owner_at(state, "2", AT_MS + 10)
    assert (result.is_known, result.executor, result.since_ms) == (True, None, AT_MS + 10)
    assert owner_at(state, "2", AT_MS + 9) == OwnerAtTime(is_known=False, known_from_ms=AT_MS + 10)


def test_history_is_bounded() -> None:
    history = OwnershipHistory()
    history.load(
        OwnershipRecord(key=f"k{n}", executor="e1", epoch=n, since_ms=n)
        for n in range(ownership_history.HISTORY_MAX + 5)
    )
    assert len(history) == ownership_history.HISTORY_MAX
    # The five oldest records, with times 0 to 4, were dropped.
    assert history.forgotten_ms == 4


def test_snapshot_keeps_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership_history, "HISTORY_MAX", 3)
    state = state_with(executors=2, shards=6)
    apply_ok(state, cmd.close_incarnation("e1"))
    restored = decode_snapshot(encode_snapshot(state.image()))
    assert restored.image() == state.image()
    assert namespace_of(restored).tenures.kept() == namespace_of(state).tenures.kept()
    assert namespace_of(restored).tenures.forgotten_ms is not None
    assert shard_record(restored, "0") == shard_record(state, "0")
