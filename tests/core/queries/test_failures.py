"""Failing shards are grouped by their errors, which outlast a park and an election."""

import pytest

from coordinator.core.model.reports import TrafficReport
from coordinator.core.model.shard import Cause, Shard, ShardState, Strike, StrikeKind, poison_note
from coordinator.core.queries.failures import (
    describe_errors,
    error_pattern,
    group_by_error,
    last_error,
    shown_note,
)
from coordinator.core.queries.shard_health import all_failing_keys
from tests.core.controller_world import World
from tests.core.queries.findings import send_heartbeat


@pytest.mark.parametrize(
    ("of_acme", "of_bolt", "is_same"),
    [
        ("401 for /acme/feed", "401 for /bolt/feed", True),
        ("<Connection at 0x7f01ab>", "<Connection at 0x7f99cd>", True),
        ("request 8812345 at 10:01:02.5", "request 99123 at 10:07:09.25", True),
        ("401 for https://api.test/17?k=a", "401 for https://api.test/23?k=b", True),
        ("401 for https://api.test/feed", "401 for https://other.test/feed", False),
        ("401 for /acme/feed", "503 for /bolt/feed", False),
        ("(1045, 'error')", "(2003, 'error')", False),
    ],
)
def test_errors_are_the_same_apart_from_identifiers(of_acme, of_bolt, is_same):
    assert (error_pattern("acme", of_acme) == error_pattern("bolt", of_bolt)) is is_same


def test_the_commonest_errors_come_first():
    soft = World(executors=0, shards=1).soft_state
    errors = {"a": "rare.", "b": "", "c": "common", "d": "common", "e": "other"}
    for key, error in errors.items():
        soft.errors.record(key, "e1", error, at_ms=0)
    assert describe_errors(group_by_error(soft, map(Shard, errors))) == (
        "2 shards, such as c: common. a: rare. 2 shard(s) have other errors."
    )


def test_a_new_leader_reads_a_parked_shards_error_from_its_note():
    strikes = tuple(Strike(kind=StrikeKind.FAILED_START, executor=e, at_ms=7) for e in ("a", "b"))
    note = f"{poison_note(strikes)}; last error: revoked"
    shard = Shard("t", ShardState.PARKED, cause=Cause.FAILED).replace(strikes=strikes, note=note)
    assert last_error(World(executors=0, shards=1).soft_state, shard, 9) == ("revoked", "b", 7)
    assert shown_note(note) == "it failed after 2 assignment(s), last at a, b; last error: revoked"
    assert shown_note(poison_note(strikes[:1])) == "it failed again when it was retried, last at a"
    assert shown_note("maintenance") == "maintenance"


def test_a_shard_that_is_parked_after_crashes_says_so():
    strikes = (Strike(kind=StrikeKind.CRASH, executor="a", at_ms=7),)
    shard = Shard("t", ShardState.PARKED).replace(strikes=strikes, note=poison_note(strikes))
    soft = World(executors=0, shards=1).soft_state
    assert describe_errors(group_by_error(soft, [shard])) == "t: its executors keep crashing."


def test_the_shards_of_an_executor_without_its_store_have_the_stores_error():
    world = World(executors=2, shards=2).run_until_settled()
    send_heartbeat(world, "e1", traffic=TrafficReport(store_failing_s=3, store_error="down"))
    (key,) = all_failing_keys(world.namespace, world.soft_state)
    assert last_error(world.soft_state, world.namespace.shards[key], 9) == ("down", "e1", 9)


@pytest.mark.parametrize(
    ("count", "expected"),
    [(3, [f"job 1000{at} failed" for at in range(3)]), (4, ["job <id> failed"])],
)
def test_a_group_quotes_no_error_that_only_one_of_its_shards_has(count, expected):
    soft = World(executors=0, shards=1).soft_state
    for at in range(count):
        soft.errors.record(str(at), "e1", f"job 1000{at} failed", at_ms=0)
    groups = group_by_error(soft, (Shard(str(at)) for at in range(count)))
    assert [group.error for group in groups] == expected
    assert groups[0].first_error == "job 10000 failed"
