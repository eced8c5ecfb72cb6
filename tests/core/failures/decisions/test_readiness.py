"""Which failures the leader counts against an executor's readiness."""

import pytest

from coordinator.core.failures.decisions.readiness import backoff_cause
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.failures.trackers.crashes import PROBATION_S
from tests.core.controller_world import fast_balancing_policy
from tests.core.failures.decisions.task_worlds import TaskWorld
from tests.core.heartbeat_fields import with_fields
from tests.core.queries.findings import regressions


def test_shards_that_a_move_has_cured_still_count_up_to_half_a_share():
    world = TaskWorld()
    world.soft_state.failures.first_failed_on["e1"] = {f"ended-{n}" for n in range(24)}
    world.fails = lambda executor, _key: executor == "e1"
    world.run_for(30)
    assert backoff_cause(world.soft_state, "e1") is Fault.FAILURES
    assert backoff_cause(world.soft_state, "e2") is None
    assert regressions(world.run_for(300)) == {"e1": 2}
    assert len(world.soft_state.failures.first_failed_on["e1"]) == 4


def test_a_broken_shard_counts_only_where_it_began_to_fail_until_it_has_failed_everywhere():
    world = TaskWorld()
    first = world.owners["0"]
    world.revoked.add("0")
    assert regressions(world.run_for(10)) == {first: 1}
    assert regressions(world.run_for(50)) == {first: 1}
    assert world.owners["0"] != first
    assert regressions(world.run_for(150)) == {}


def test_an_outage_counts_until_it_ends():
    world = TaskWorld()
    world.fails = lambda _executor, _key: True
    assert sum(regressions(world.run_for(20)).values()) == 12
    world.fails = lambda _executor, _key: False
    assert regressions(world.run_for(60)) == {}


def test_a_single_shard_that_failed_on_every_standby_stops_counting_when_it_works():
    world = TaskWorld(shards=1)
    first = world.owners["0"]
    world.revoked.add("0")
    assert regressions(world.run_for(150)) == {first: 1}
    world.revoked.clear()
    assert regressions(world.run_for(90)) == {}


def test_a_new_version_of_a_key_ends_its_count():
    world = TaskWorld()
    first = world.owners["0"]
    world.revoked.add("0")
    assert first in regressions(world.run_for(60))
    for key in ("0", "1"):
        world.soft_state.forgive(key, world.now)
    assert first not in regressions(world)


@pytest.mark.heavy
@pytest.mark.parametrize(("age_s", "is_early"), [(0, True), (PROBATION_S, False)])
def test_a_crash_is_early_unless_this_leader_knows_better(age_s, is_early):
    world = TaskWorld(shards=2).run_for(age_s)
    owner = world.owners["0"]
    (standby,) = world.executors.keys() - world.owners.values()

    def has_crashed_early(name):
        return world.soft_state.crashes.has_crashed_early(world.namespace, name)

    world.crash(owner)
    world.run_for(30)
    assert (has_crashed_early(owner), has_crashed_early(standby)) == (is_early, False)
    world.crash(standby)  # of the shard that it has just got
    world.run_for(60)
    assert has_crashed_early(standby)
    world.elect_leader()
    assert has_crashed_early(owner)


def test_standbys_that_ask_for_a_probe_get_the_only_shard_in_turn():
    world = TaskWorld(shards=1, policy=fast_balancing_policy())
    asking, heartbeat = (
        sorted(world.executors.keys() - world.owners.values()),
        world._next_heartbeat,
    )
    world._next_heartbeat = lambda one: with_fields(heartbeat(one), wants_probe=one.name in asking)
    while asking:
        since = world.now
        assert [move.target for move in world.run_for(60).started_handoffs(since)] == [
            asking.pop(0)
        ]
