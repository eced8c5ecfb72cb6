"""The leader keeps each shard on the executors that list its key."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from coordinator.core.balancing.decisions.obstacles import find_bans
from coordinator.core.failures.health.retries import FailedShard
from coordinator.core.model.reports import KeyListRecord
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.ownership.decisions.key_lists import listed_elsewhere
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.blocked_shards import BlockedShards
from coordinator.core.queries.headroom import headroom_without
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.drains.worlds import begin_drain, drain_holds
from tests.core.heartbeat_fields import with_fields
from tests.core.queries.world_queries import explain_shard


class ListWorld(World):
    """`lacks` has the keys that each executor's list lacks."""

    def __init__(self):
        self.lacks = {}
        self.stale, self.unread = set(), set()
        super().__init__(policy=fast_balancing_policy())
        self.run_until_settled().run_for(15)

    def _next_heartbeat(self, executor):
        keys = sorted(self.lacks.get(executor.name, ()))
        report = KeyListRecord(
            str(keys), unlisted=keys, declined=keys, is_stale=executor.name in self.stale
        )
        if executor.name in self.unread:
            report = KeyListRecord("", is_stale=True)
        return with_fields(super()._next_heartbeat(executor), key_list=report)

    def heartbeat_of(self, name):
        return self._next_heartbeat(self.executors[name])

    def listed_elsewhere(self, name):
        return listed_elsewhere(self.namespace, self.soft_state, self.heartbeat_of(name))


@pytest.fixture
def world():
    return ListWorld()


def test_declined_keys_move_to_the_executor_that_lists_them_and_stay(world):
    keys = set(world.namespace.shards)
    world.lacks = dict.fromkeys(world.executors.keys() - {"e1"}, keys)
    world.run_for(30)
    assert set(world.keys_owned_by("e1")) == keys
    assert "does not list it" in world.started_handoffs()[-1].note
    since = world.now
    world.run_for(60)
    assert world.started_handoffs(since) == []
    fleet = world.fleet_totals()
    assert not fleet.allows(min(keys), "e2")
    assert not fleet.admit(min(keys), "e2")
    assert explain_shard(world, min(keys)).stays == "e2 does not list its key"
    assert {one.rule for one in world.soft_state.balancer.last_pass.rejected} == {"unlisted"}


def test_failures_add_to_the_bans_of_lists_unless_the_shard_failed_everywhere(world):
    key, soft = world.keys_owned_by("e1")[0], world.soft_state
    world.lacks = {"e2": {key}}
    world.run_for(3)
    soft.failures[key] = FailedShard(world.now, world.now, executors={"e3": 1})
    assert find_bans(soft, key, available=world.executors) == {"e2", "e3"}
    assert find_bans(soft, key, available=["e3"]) == {"e2"}


def test_a_key_may_end_once_no_live_executor_lists_it(world):
    key = world.keys_owned_by("e1")[0]
    world.lacks = {name: {key} for name in world.executors if name != "e1"}
    world.run_for(5)
    assert world.listed_elsewhere("e2") == [key]
    world.crash("e1")
    world.run_for(20)
    assert world.listed_elsewhere("e2") == []
    assert world.owners[key] is not None


def test_a_new_leader_lets_no_key_end_before_it_has_heard_all_executors(world):
    key = world.keys_owned_by("e1")[0]
    world.lacks = {name: {key} for name in world.executors}
    world.lose_leader()
    world.elect_leader()
    assert world.listed_elsewhere("e1") == [key]
    world.run_for(5)
    assert world.listed_elsewhere("e1") == []


def test_executors_that_are_leaving_or_have_no_list_keep_no_key(world):
    lists = world.soft_state.key_lists
    first, *others = map(world.heartbeat_of, world.executors)
    for heartbeat in others:
        heartbeat.body = structs.replace(heartbeat.body, key_list=None)
        lists.record(world.namespace, heartbeat)
        assert listed_elsewhere(world.namespace, world.soft_state, heartbeat) == []
    assert lists.is_listed("any")
    first.profile = replace(first.profile, status=ExecutorStatus.LEAVING)
    lists.record(world.namespace, first)
    assert not lists.is_listed("any")


def test_the_keys_of_ended_shards_are_forgotten(world):
    lists, heartbeat = world.soft_state.key_lists, world.heartbeat_of("e1")
    for key in "abcd":
        key_list = structs.replace(heartbeat.body.key_list, unlisted=[key])
        heartbeat = with_fields(heartbeat, key_list=key_list)
        lists.record(SimpleNamespace(shards={key}), heartbeat)
    assert [key for key in "abcd" if not lists.is_listed(key)] == ["d"]


def test_a_stale_list_keeps_its_own_keys_and_attracts_no_dropped_ones(world):
    own, deleted = world.keys_owned_by("e1")[0], world.keys_owned_by("e2")[0]
    world.stale, world.lacks = {"e1"}, {"e3": {own, deleted}}
    world.run_for(3).lacks["e2"] = {own, deleted}
    assert world.run_for(10).listed_elsewhere("e2") == [own]
    assert (world.owners[own], world.fleet_totals().allows(deleted, "e1")) == ("e1", False)
    world.lacks["e2"] |= {world.keys_owned_by("e3")[0]}  # a further change keeps the drop
    assert deleted not in world.run_for(10).listed_elsewhere("e2")
    world.stale.clear()  # a fresh read has the key too
    assert world.run_for(10).owners[deleted] == "e1"


def test_a_stale_list_takes_over_the_keys_that_another_list_never_had(world):
    keys = set(world.keys_owned_by("e2"))
    world.lacks, world.stale = {"e3": keys}, {"e1"}
    world.run_for(10).crash("e2")
    assert keys <= set(world.run_for(30).keys_owned_by("e1"))


def test_an_executor_without_its_first_list_gets_only_the_keys_that_every_list_has(world):
    special, common, *_ = world.keys_owned_by("e2")
    world.lacks = {"e3": {special}}
    assert world.run_for(3).fleet_totals().allows(special, "e1")
    world.unread = {"e1"}
    fleet = world.run_for(6).fleet_totals()
    assert "e1" in fleet.open_executors
    assert (fleet.allows(special, "e1"), fleet.allows(common, "e1")) == (False, True)
    world.soft_state.key_lists.forget("e1")  # its read has failed
    assert world.fleet_totals().allows(special, "e1")


def test_a_key_that_runs_under_a_stale_list_can_move_to_another_stale_list(world):
    key = world.keys_owned_by("e1")[0]
    world.lacks, world.stale = {"e3": {key}}, {"e1", "e2"}
    fleet = world.run_for(3).fleet_totals()
    assert (fleet.allows(key, "e2"), fleet.allows(key, "e3")) == (True, False)


def test_a_drain_of_the_only_executor_that_lists_a_key_is_blocked_but_not_refused(world):
    world.lacks = dict.fromkeys(["e2", "e3"], world.keys_owned_by("e1")[:1])
    world.run_for(3)
    assert not headroom_without(world.namespace, world.soft_state, {"e1"}, world.now).overload
    assert "(not_listed)" in drain_holds(begin_drain(world).run_for(5))["drain_blocked"].message
    search = BlockedShards(world.namespace, world.soft_state).find(
        [world.namespace.executors["e1"]]
    )
    assert run_to_completion(search) == (1, [(*world.lacks["e2"], "not_listed")])
    world.lacks = {}
    assert world.run_for(6).shard_counts["e1"] == 0
