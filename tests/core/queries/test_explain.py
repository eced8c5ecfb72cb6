"""`explain` tells an operator in words why a shard is where it is.

In an `Explanation`, `here` says how the shard got to its owner, `stays` why it is not moving (or
what happens next), and `elsewhere` why each other executor does not get it. `events` is the shard's
history, newest first, and `decision` the leader's record of the pass that moved it. `World` runs a
real controller in virtual seconds; `world_with_overloaded_e1` has uneven load.

`settled_world` runs a fleet until every shard is running. `run_until` fails if its condition does
not hold in time, and `elect` starts a new leader.

`world.executors` holds the simulated executors e1, e2, ... and `world.shard_counts` the number of
shards of each, so iterating over either gives their names. `world.shards_moved_since(since)` lists
the shards that changed owner. A shard's `cause` is the reason for its last move, and `previous` its
former owner. In the messages, an executor's "weight" is its load or shard count divided by its
capacity.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller import messages
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalanceBy, InitialPlacement, Policy
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import ExecutorStatus, NamespaceKind
from coordinator.core.planner import BlockedReason, Move, MoveReason, RejectionRule, StopReason
from coordinator.core.queries.explain import EVENTS_MAX, TARGETS_MAX, Explanation, explain
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import World, fast_balancing_policy, world_with_overloaded_e1


def explanation_of(world: World, key: str) -> Explanation:
    shard = world.namespace.shards[key]
    return explain(world.namespace, world.soft_state, shard, world.now, round(world.now * 1000))


def owner_of(world: World, key: str) -> str:
    return world.namespace.shards[key].executor or ""


def settled_world(executors: int = 3, shards: int = 12) -> World:
    return World(
        executors=executors, shards=shards, policy=fast_balancing_policy(Policy())
    ).run_until_settled()


def test_every_enum_value_that_an_explanation_can_mention_has_a_message() -> None:
    # In order: why a plan makes no more moves, why the hottest executor is not relieved, why one
    # move was rejected, and why a shard moved.
    assert set(messages.STOPS) == set(StopReason)
    assert set(messages.BLOCKS) == set(BlockedReason)
    assert set(messages._REJECTIONS) == set(RejectionRule)
    assert set(messages._CAUSES) == set(Cause)


def test_a_plain_move_a_swap_and_the_move_of_an_idle_shard_each_have_a_description() -> None:
    plain = Move(
        key="s",
        source="a",
        target="b",
        load=1.0,
        reason=MoveReason.RELIEVE,
        gain=1.0,
        source_before=3.0,
        source_after=2.0,
        target_before=0.5,
        target_after=1.5,
    )
    effect = "it takes a from 3 to 2 in weight and b from 0.5 to 1.5"
    assert messages.describe_move(plain) == effect
    swap = replace(plain, reason=MoveReason.SWAP, swap_with="t")
    assert messages.describe_move(swap) == f"in exchange for t {effect}"
    # LEVEL_IDLE moves a shard with almost no load, to even out the numbers of shards.
    assert "piled up on a" in messages.describe_move(replace(plain, reason=MoveReason.LEVEL_IDLE))


def test_every_move_of_a_balanced_fleet_is_explained_by_its_figures() -> None:
    world = world_with_overloaded_e1()
    started_at = world.now
    world.run_for(seconds=60)
    moved = set(world.shards_moved_since(started_at))
    assert moved
    for key in moved:
        shard = world.namespace.shards[key]
        # Skip a shard that is moving again, or whose last move had another cause.
        if shard.state is not ShardState.OWNED or shard.cause is not Cause.BALANCE:
            continue
        explanation = explanation_of(world, key)
        assert explanation.here.startswith(
            f"it was moved from {shard.previous} to balance the load"
        )
        assert f"takes {shard.previous} from" in explanation.here
        assert explanation.decision is not None
        assert explanation.stays


def test_a_new_leader_explains_earlier_moves_from_their_events() -> None:
    world = world_with_overloaded_e1().run_for(seconds=60)
    key = next(k for k, s in world.namespace.shards.items() if s.cause is Cause.BALANCE)
    world.elect_leader()
    world.run_for(seconds=1.0)
    explanation = explanation_of(world, key)
    # Decisions are soft state and were lost. The replicated event still has the figures.
    assert explanation.decision is None
    assert "(decision " in explanation.here
    assert " in weight and " in explanation.here


def test_a_moved_shard_reports_its_remaining_cooldown() -> None:
    # After a move, the balancer leaves a shard in place for a time, which is its cooldown.
    def keys_in_cooldown(w: World) -> list[str]:
        until = w.soft_state.balancer.cooldown_until
        return [k for k, at in until.items() if at > w.now and k not in w.namespace.in_flight]

    world = world_with_overloaded_e1()
    world.run_until(lambda w: bool(keys_in_cooldown(w)), within_s=60.0)
    cooling = keys_in_cooldown(world)
    assert "is in cooldown for" in explanation_of(world, cooling[0]).stays


def test_a_balanced_fleet_explains_why_a_shard_is_not_elsewhere() -> None:
    world = settled_world(executors=4, shards=12).run_for(seconds=30)
    explanation = explanation_of(world, "0")
    # Every executor but the owner is listed, and `words` is the sentence that rules it out.
    assert {item.executor for item in explanation.elsewhere} == set(world.shard_counts) - {
        world.namespace.shards["0"].executor
    }
    assert all(item.words for item in explanation.elsewhere)
    assert "its best move was rejected" in explanation.stays


def test_the_number_of_other_executors_in_an_explanation_is_limited() -> None:
    # `elsewhere` lists at most `TARGETS_MAX` executors.
    world = settled_world(TARGETS_MAX + 4, shards=40).run_for(seconds=30)
    assert len(explanation_of(world, "0").elsewhere) == TARGETS_MAX


def test_a_manual_move_is_explained_with_the_reason_that_the_operator_gave() -> None:
    world = settled_world()
    source = world.namespace.shards["0"].executor
    target = next(name for name in world.shard_counts if name != source)
    world.apply_command(replace(cmd.move_shard("0", target=target), reason="it is too loud there"))
    assert explanation_of(world, "0").stays == f"it is moving to {target}, for operator"
    world.run_until(lambda w: w.namespace.shards["0"].executor == target, within_s=10.0)
    explanation = explanation_of(world, "0")
    assert explanation.here == f"an operator moved it here from {source}: it is too loud there"
    # The history is bounded, and lists the newest event first.
    assert len(explanation.events) <= EVENTS_MAX
    assert explanation.events[0].id > explanation.events[-1].id


def test_pins_parks_and_drains_are_explained() -> None:
    world = settled_world()
    owner = world.namespace.shards["0"].executor or ""
    # A pin is the reason why a shard stays.
    world.apply_command(cmd.pin("0", owner))
    assert "pinned" in explanation_of(world, "0").stays
    # A parked shard waits until an operator undrains it, which is the command for unparking.
    parked_key = next(key for key in world.namespace.owned(owner) if key != "0")
    world.apply_command(cmd.park(parked_key))
    assert "undrains" in explanation_of(world, parked_key).stays
    world.run_for(seconds=10)
    assert explanation_of(world, parked_key).here.startswith("it is parked")
    # A drain is first the reason why a shard will move, and then why it moved.
    drained_key = next(key for key in world.namespace.owned(owner) if key != "0")
    world.apply_command(cmd.drain(owner))
    assert (
        explanation_of(world, drained_key).stays
        == f"{owner} is draining or leaving, so the shard will be moved"
    )
    world.run_for(seconds=20)
    here, new_owner = (
        explanation_of(world, drained_key).here,
        world.namespace.shards[drained_key].executor,
    )
    assert f"because {owner} was drained" in here
    assert here.endswith(f"{new_owner} was the least loaded available executor")


def test_a_drain_explanation_includes_the_start_of_the_operators_long_reason() -> None:
    world = settled_world()
    owner = world.namespace.shards["0"].executor or ""
    world.apply_command(replace(cmd.drain(owner), reason="kernel " * 100))
    world.run_for(seconds=20)
    here = explanation_of(world, "0").here
    assert f"because {owner} was drained: kernel kernel" in here
    # The reason is cut to its length limit.
    # The reason is cut to `REASON_CHARS_MAX` characters.
    assert here.count("kernel ") == messages.REASON_CHARS_MAX // len("kernel ")


def test_a_shard_moved_to_its_pin_names_its_previous_owner() -> None:
    world = settled_world()
    source = world.namespace.shards["0"].executor or ""
    target = next(name for name in world.shard_counts if name != source)
    world.apply_command(cmd.pin("0", target))
    world.run_for(seconds=10)
    assert explanation_of(world, "0").here == (
        f"it was moved to the executor that it is pinned to: it was on {source}"
    )


def test_a_hash_placement_is_explained() -> None:
    hash_policy = replace(fast_balancing_policy(Policy()), initial_placement=InitialPlacement.HASH)
    world = World(executors=3, shards=12, policy=hash_policy).run_until_settled()
    owner = world.namespace.shards["0"].executor
    assert explanation_of(world, "0").here == f"it had no owner, and its key hashes to {owner}"


def test_a_move_after_a_loss_is_explained() -> None:
    world = settled_world()
    owned = list(world.namespace.owned("e1"))
    world.executors["e1"].crash(world.now)
    world.run_for(seconds=30)
    assert "e1 was lost" in explanation_of(world, owned[0]).here


def test_a_lost_executor_stays_in_the_history_of_its_shards() -> None:
    world = settled_world()
    owned = sorted(world.namespace.owned("e1"))
    world.executors["e1"].crash(world.now)
    world.run_until(lambda w: not w.namespace.owned("e1"), within_s=30.0)
    # Each shard moves once more, and its history still shows the loss and where it went then.
    for key in owned:
        new_owner = world.namespace.shards[key].executor or ""
        target = next(name for name in ("e2", "e3") if name != new_owner)
        world.apply_command(cmd.move_shard(key, target=target))
        world.run_until(
            lambda w, key=key, to=target: w.namespace.shards[key].executor == to, within_s=10.0
        )
        (end,) = (
            event
            for event in explanation_of(world, key).events
            if event.kind is EventKind.EXECUTOR_LOST
        )
        assert (end.shard, end.executor, end.target) == (key, "e1", new_owner)
        assert end.detail == "e1 was lost: its lease expired"
    # A shard that e1 did not own has no such event.
    other = next(key for key in world.namespace.shards if key not in owned)
    assert EventKind.EXECUTOR_LOST not in {
        event.kind for event in explanation_of(world, other).events
    }


def test_the_loss_of_a_former_owner_after_the_shard_left_is_not_in_the_shards_history() -> None:
    world = settled_world()
    source = owner_of(world, "0")
    target = next(name for name in world.shard_counts if name != source)
    world.apply_command(cmd.move_shard("0", target=target))
    world.run_until(lambda w: owner_of(w, "0") == target, within_s=10.0)
    world.executors[source].crash(world.now)
    world.run_until(lambda w: not w.namespace.owned(source), within_s=30.0)
    assert EventKind.EXECUTOR_LOST not in {
        event.kind for event in explanation_of(world, "0").events
    }


def test_a_paused_balancer_is_the_reason_why_nothing_moves() -> None:
    world = settled_world().run_for(seconds=10)
    world.apply_command(commands.PauseBalancer(namespace=NS, reason="exam", by="ops", at_ms=0))
    assert explanation_of(world, "0").stays == f"balancing is skipped: {messages.SKIPS['paused']}"


def test_a_single_executor_leaves_no_alternatives() -> None:
    world = settled_world(executors=1, shards=3).run_for(seconds=20)
    assert explanation_of(world, "0").stays == "no other executor can receive it"


def test_an_unassigned_shard_reports_its_failed_start() -> None:
    world = World(executors=1, shards=1, policy=fast_balancing_policy(Policy()))
    [(name, member)] = world.executors.items()
    member.fails_to_start.add("0")
    explanation = explanation_of(world.run_for(seconds=30), "0")
    assert explanation.here == f"it failed to start on {name}; see that executor's log"
    assert explanation.stays == "its start is retried automatically, with backoff"


def test_unassigned_and_reserved_shards_are_explained() -> None:
    # Without executors, a shard is unassigned.
    world = World(executors=0, shards=2, policy=fast_balancing_policy(Policy())).run_for(seconds=2)
    assert explanation_of(world, "0").here == "it is waiting to be assigned"
    assert (
        explanation_of(world, "0").stays
        == "it will be assigned as soon as an executor is available"
    )
    # After e1 leaves for an announced restart, its shards are reserved for it.
    restart_world = settled_world(executors=2, shards=4)
    owned = list(restart_world.namespace.owned("e1"))
    restart_world.executors["e1"].announce_leaving(back_within_s=20)
    restart_world.run_for(seconds=1)
    assert restart_world.namespace.executors["e1"].profile.status is ExecutorStatus.LEAVING
    restart_world.stop_and_leave("e1")
    assert explanation_of(restart_world, owned[0]).here.startswith(
        "e1 is restarting, and the shard is reserved"
    )


def test_a_retiring_shard_is_explained() -> None:
    world = World(
        executors=2, shards=4, policy=fast_balancing_policy(Policy()), kind=NamespaceKind.OPEN
    ).run_until_settled()
    world.apply_command(cmd.retire("0"))
    assert explanation_of(world, "0").stays == "it will be deleted when its owner has stopped it"


def test_an_unmeasured_shard_is_explained() -> None:
    # No shard reports a load, so balancing by load rejects a move to any other executor.
    world = (
        World(executors=2, shards=4, policy=fast_balancing_policy(Policy()), load_of=lambda _: None)
        .run_until_settled()
        .run_for(seconds=10)
    )
    world.apply_command(cmd.set_policy(fast_balancing_policy(by=BalanceBy.LOAD)))
    assert {item.rule for item in explanation_of(world, "0").elsewhere} == {
        RejectionRule.UNMEASURED
    }


# Several causes together.


def test_every_shard_has_an_explanation_after_a_series_of_faults() -> None:
    """Shards are placed by hash and balanced. Then e1 is drained, e2 dies and e3 restarts."""
    hash_policy = replace(fast_balancing_policy(Policy()), initial_placement=InitialPlacement.HASH)
    world = World(
        executors=5, shards=60, policy=hash_policy, load_of=lambda key: 1.0 + int(key) % 7
    ).run_until_settled()
    world.run_for(seconds=40)
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=20)
    world.executors["e2"].crash(world.now)
    world.run_for(seconds=30)
    world.executors["e3"].restart(is_proven_dead=True)
    world.run_for(seconds=20)
    # A phrase of the explanation for each cause of a shard's last move.
    expected = {
        Cause.PLACED: "its key hashes to",
        Cause.BALANCE: "to balance the load",
        Cause.DRAIN: "e1 was drained",
        Cause.LOST: "e2 was lost",
        Cause.RESTART: "restarted and got its shards back",
    }
    seen = set()
    for key, shard in world.namespace.shards.items():
        explanation = explanation_of(world, key)
        seen.add(shard.cause)
        # A shard that had an owner before its placement has another wording than a first one.
        was_reassigned = shard.cause is Cause.PLACED and shard.previous is not None
        assert (
            "without an owner by" if was_reassigned else expected[shard.cause]
        ) in explanation.here
        assert explanation.stays
        assert explanation.elsewhere
        if shard.cause is Cause.BALANCE:
            assert "in weight" in explanation.here
    assert {Cause.DRAIN, Cause.LOST, Cause.RESTART} <= seen


# The first assignment waits 5 s for more executors to join, or for a claim window of one 10 s
# lease. Of that time, 1.5 s have passed, and the rest is rounded up to whole seconds.
@pytest.mark.parametrize(("is_recovering", "wait_s"), [(False, 4), (True, 9)])
def test_assignment_starts_at_the_announced_time(is_recovering, wait_s):
    world = World(executors=2, shards=4, is_recovering=is_recovering).run_for(seconds=1.5)
    assert explanation_of(world, "0").stays == f"assignment starts in {wait_s} s"
    # `run_until` returns the seconds that passed until the first shard had an owner.
    assert wait_s - 1 < world.run_until(lambda _: world.namespace.has_owners, within_s=20) <= wait_s
