"""`explain` tells an operator how a shard got to its owner, or why it has none.

That sentence is the explanation's `here`, and its `events` are the shard's history. A shard
record's `cause` is the reason for its last move, and `previous` is its former owner.

`World` runs a real controller against the simulated executors e1, e2, … in virtual time.
"""

from dataclasses import replace

from coordinator.core import messages
from coordinator.core.model.events import Event, EventKind
from coordinator.core.model.policy import InitialPlacement, Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.queries.explain import EVENTS_MAX
from tests.core import command_builders as cmd
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1
from tests.core.queries.world_queries import explain_shard

HASH_POLICY = fast_balancing_policy(Policy(initial_placement=InitialPlacement.HASH))


def settled_world() -> World:
    return World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()


def test_the_quiet_mark_is_not_the_reason_on_a_saturated_executor(monkeypatch):
    world = World(executors=3, shards=12, load_of=lambda _key: 0.01)
    for executor in world.executors.values():
        executor.capacity = 2.0
    key = keys_on_e1(world.run_for(seconds=60))[0]
    assert "quiet mark" in explain_shard(world, key).stays
    monkeypatch.setattr(type(world.soft_state.loads), "is_saturated", lambda _, name: name == "e1")
    assert explain_shard(world, key).stays.startswith("e1 is saturated")


def keys_on_e1(world: World) -> list[str]:
    keys = sorted(world.namespace.owned("e1"))
    assert keys
    return keys


def keys_moved_by_the_balancer(world: World) -> list[str]:
    """The shards whose last move was for balance, except those that are moving again."""
    keys = [
        key
        for key, shard in world.namespace.shards.items()
        if shard.cause is Cause.BALANCE and shard.state is ShardState.OWNED
    ]
    assert keys
    return keys


def run_until_owner_is(world: World, key: str, executor: str) -> None:
    world.run_until(lambda _: world.owners[key] == executor, within_s=10.0)


def crash_e1_and_run_until_failover(world: World) -> None:
    world.executors["e1"].crash(world.now)
    world.run_until(lambda _: not world.namespace.owned("e1"), within_s=30.0)


def loss_events_of(world: World, key: str) -> list[Event]:
    events = explain_shard(world, key).events
    return [event for event in events if event.kind is EventKind.EXECUTOR_LOST]


# Balancing. A move's figures read "it takes e1 from 3 to 2 in weight and e2 from 1 to 2", where an
# executor's weight is its load divided by its capacity.


def test_every_balancing_move_is_explained_with_its_figures() -> None:
    world = world_with_overloaded_e1().run_for(seconds=60)
    for key in keys_moved_by_the_balancer(world):
        source = world.namespace.shards[key].previous
        explanation = explain_shard(world, key)
        assert explanation.here.startswith(f"it was moved from {source} to balance the load")
        assert f"takes {source} from" in explanation.here
        assert explanation.decision is not None  # the id of the pass that moved it
        assert explanation.stays  # why it is not moved again


def test_a_new_leader_explains_earlier_moves_from_their_events() -> None:
    world = world_with_overloaded_e1().run_for(seconds=60)
    key = keys_moved_by_the_balancer(world)[0]
    world.elect_leader()
    explanation = explain_shard(world.run_for(seconds=1), key)
    # The record of the pass was soft state and is lost. The text of the replicated event still has
    # the figures, and the id of the pass as "(decision ID)".
    assert explanation.decision is None
    assert "(decision " in explanation.here
    assert " in weight and " in explanation.here


# Operator actions.


def test_a_manual_move_is_explained_with_the_reason_that_the_operator_gave() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.apply_command(replace(cmd.move_shard(key, target="e2"), reason="noisy neighbour"))
    run_until_owner_is(world, key, "e2")
    assert explain_shard(world, key).here == "an operator moved it here from e1: noisy neighbour"


def test_the_history_of_a_shard_is_bounded_and_lists_the_newest_event_first() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    # Each move adds at least one event.
    for target in ["e2", "e1"] * EVENTS_MAX:
        world.apply_command(cmd.move_shard(key, target=target))
        run_until_owner_is(world, key, target)
    ids = [event.id for event in explain_shard(world, key).events]
    assert len(ids) == EVENTS_MAX
    assert ids == sorted(ids, reverse=True)


def test_a_parked_shard_is_explained() -> None:
    world = settled_world()
    world.apply_command(cmd.park("0"))
    assert explain_shard(world.run_for(seconds=10), "0").here.startswith("it is parked")


def test_a_drained_shard_names_its_previous_owner_and_why_the_new_one_was_chosen() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.apply_command(cmd.drain("e1"))
    here = explain_shard(world.run_for(seconds=20), key).here
    assert "because e1 was drained" in here
    assert here.endswith(f"{world.owners[key]} was the least loaded available executor")


def test_a_drain_explanation_includes_the_start_of_the_operators_long_reason() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.apply_command(replace(cmd.drain("e1"), reason="kernel " * 100))
    here = explain_shard(world.run_for(seconds=20), key).here
    assert "because e1 was drained: kernel kernel" in here
    assert here.count("kernel ") == messages.REASON_CHARS_MAX // len("kernel ")


def test_a_shard_moved_to_its_pin_names_its_previous_owner() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.apply_command(cmd.pin(key, "e2"))
    here = explain_shard(world.run_for(seconds=10), key).here
    assert here == "it was moved to the executor that it is pinned to: it was on e1"


# Placements, and shards without an owner.


def test_a_hash_placement_is_explained() -> None:
    world = World(executors=3, shards=12, policy=HASH_POLICY).run_until_settled()
    owner = world.owners["0"]
    assert explain_shard(world, "0").here == f"it had no owner, and its key hashes to {owner}"


def test_an_unassigned_shard_is_explained() -> None:
    world = World(executors=0, shards=2).run_for(seconds=2)
    assert explain_shard(world, "0").here == "it is waiting to be assigned"


def test_an_unassigned_shard_reports_its_failed_start() -> None:
    world = World(executors=1, shards=1, policy=fast_balancing_policy())
    world.executors["e1"].fails_to_start.add("0")
    explanation = explain_shard(world.run_for(seconds=30), "0")
    assert explanation.here == "it failed on e1; see `last_error` and that executor's log"
    assert explanation.stays == "it is retried automatically, with backoff"


def test_a_reserved_shard_is_explained() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=1)
    assert world.namespace.executors["e1"].profile.status is ExecutorStatus.LEAVING
    world.stop_and_leave("e1")
    assert explain_shard(world, key).here.startswith("e1 is restarting, and the shard is reserved")


# Lost executors.


def test_a_move_after_a_loss_is_explained() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.executors["e1"].crash(world.now)
    assert "e1 was lost" in explain_shard(world.run_for(seconds=30), key).here


def test_a_loss_stays_in_the_history_of_only_the_lost_shards_after_they_move_again() -> None:
    world = settled_world()
    lost_keys = keys_on_e1(world)
    key_on_e2 = min(world.namespace.owned("e2"))
    crash_e1_and_run_until_failover(world)
    for key in lost_keys:
        owner_after_failover = world.owners[key]
        next_owner = "e3" if owner_after_failover == "e2" else "e2"
        world.apply_command(cmd.move_shard(key, target=next_owner))
        run_until_owner_is(world, key, next_owner)
        (loss,) = loss_events_of(world, key)
        assert (loss.shard, loss.executor, loss.target) == (key, "e1", owner_after_failover)
        assert loss.detail == "e1 was lost: its lease expired"
    assert loss_events_of(world, key_on_e2) == []


def test_a_loss_is_not_in_the_history_of_a_shard_that_had_left_the_executor() -> None:
    world = settled_world()
    key = keys_on_e1(world)[0]
    world.apply_command(cmd.move_shard(key, target="e2"))
    run_until_owner_is(world, key, "e2")
    crash_e1_and_run_until_failover(world)
    assert loss_events_of(world, key) == []


def test_every_shard_has_an_explanation_after_a_drain_a_crash_and_a_restart() -> None:
    def uneven_load(key: str) -> float:
        return 1.0 + int(key) % 7

    world = World(executors=5, shards=60, policy=HASH_POLICY, load_of=uneven_load)
    world.run_until_settled().run_for(seconds=40)
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=20)
    world.executors["e2"].crash(world.now)
    world.run_for(seconds=30)
    world.executors["e3"].restart(is_proven_dead=True)
    world.run_for(seconds=20)

    phrases_by_cause = {
        Cause.PLACED: ["its key hashes to"],
        Cause.BALANCE: ["to balance the load", "in weight"],
        Cause.DRAIN: ["e1 was drained"],
        Cause.LOST: ["e2 was lost"],
        Cause.RESTART: ["restarted and got its shards back"],
    }
    for key, shard in world.namespace.shards.items():
        phrases = phrases_by_cause[shard.cause]
        if shard.cause is Cause.PLACED and shard.previous is not None:
            phrases = ["without an owner by"]  # this was not the shard's first placement
        explanation = explain_shard(world, key)
        assert all(phrase in explanation.here for phrase in phrases), explanation.here
        # The explanation also says why the shard stays, and why other executors do not get it.
        assert explanation.stays
        assert explanation.elsewhere
    causes = {shard.cause for shard in world.namespace.shards.values()}
    assert causes >= {Cause.DRAIN, Cause.LOST, Cause.RESTART}
