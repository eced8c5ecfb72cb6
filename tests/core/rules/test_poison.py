"""The state machine's rules for recording strikes and parking poison shards.

A crash adds a strike to every shard of the executor. With `withhold_at=n`, shards that reach n
crashes are suspects: they are left unassigned for the leader to place. A strike is fresh if the
shard was reassigned since its previous one. `state_with(executors, shards)` deals shards to e1, e2,
... in turn.

`apply_ok` and `expect_refusal` apply a command and assert that outcome. `shard(state)` and
`epoch(state)` read shard 0 unless given a key. `namespace_of(state).strikes` holds the keys of the
shards with strikes, and a VACANT shard has no owner. Incarnations of e1 are named e1-1, e1-2 and so
on. A new one that joins with `predecessor_dead` inherits the shards at once, which is a restart in
place.
"""

from dataclasses import replace
from typing import Any

from coordinator.core import commands
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, Shard, ShardState, Strike, StrikeKind
from coordinator.core.rules.poison import STRIKES_MAX, add_strike
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    expect_refusal,
    namespace_of,
    owners_by_key,
    shard_record,
    state_with,
)
from tests.core.command_builders import AT_MS, NS


def crash(state: ClusterState, name: str, *placements: tuple[str, str], **fields: Any) -> None:
    """Close the executor's incarnation as a crash. `fields` override those of the command."""
    record = namespace_of(state).executors[name]
    command = cmd.close_incarnation(name, new_owners=[*placements], incarnation=record.incarnation)
    apply_ok(state, replace(command, **{"is_crash": True, **fields}))


def move_to(state: ClusterState, key: str, executor: str) -> None:
    apply_ok(state, cmd.move_shard(key, target=executor))


def strikes(state: ClusterState, key: str = "0") -> list[str]:
    """The executor of each of the shard's strikes, oldest first."""
    return [strike.executor for strike in shard_record(state, key).strikes]


def park_as_poison(key: str = "0", strikes: int = 1) -> commands.ParkPoison:
    """The leader's park, which requires an unassigned shard with exactly this many strikes."""
    return commands.ParkPoison(namespace=NS, key=key, strikes=strikes, note="why", at_ms=AT_MS)


def forget_strikes(*keys: str) -> commands.ForgetStrikes:
    return commands.ForgetStrikes(namespace=NS, keys=keys, reason="storm", at_ms=AT_MS)


def event_kinds(state: ClusterState) -> list[EventKind]:
    return [event.kind for event in namespace_of(state).events]


def test_crash_strikes_only_owned_shards() -> None:
    state = state_with(executors=2, shards=4)
    owned = [key for key, owner in owners_by_key(state).items() if owner == "e1"]
    crash(state, "e1")
    assert {key: strikes(state, key) for key in owners_by_key(state)} == {
        key: ["e1"] if key in owned else [] for key in owners_by_key(state)
    }
    assert sorted(namespace_of(state).strikes) == owned


def test_clean_close_adds_no_strike() -> None:
    state = state_with(executors=2, shards=4)
    crash(state, "e1", is_crash=False, withhold_at=1)
    assert not namespace_of(state).strikes


def test_strike_after_restart_in_place_is_not_fresh() -> None:
    state = state_with(executors=1, shards=2)
    for number in (2, 3):
        apply_ok(
            state,
            replace(
                cmd.join("e1", incarnation=f"e1-{number}"),
                predecessor_dead=f"e1-{number - 1}",
                is_crash=True,
            ),
        )
    assert [strike.is_fresh for strike in shard_record(state, "0").strikes] == [True, False]
    assert shard_record(state, "0").executor == "e1"


def test_a_successor_that_waited_inherits_with_a_strike() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not namespace_of(state).strikes
    apply_ok(
        state,
        commands.InheritShards(
            namespace=NS, executor="e1", predecessor="e1-1", at_ms=AT_MS, is_crash=True
        ),
    )
    assert strikes(state) == ["e1"]


def test_suspects_are_freed_instead_of_inherited() -> None:
    state = state_with(executors=2, shards=4)
    crash(state, "e2")
    move_to(state, "1", "e1")
    apply_ok(
        state,
        replace(
            cmd.join("e1", incarnation="e1-2"),
            predecessor_dead="e1-1",
            is_crash=True,
            withhold_at=2,
        ),
    )
    # Shard 1 was in both crashes. Shards 0 and 2 were in one, and are inherited.
    assert shard_record(state, "1").state is ShardState.VACANT
    assert shard_record(state, "1").previous == "e1"
    assert list(owners_by_key(state).values()).count("e1") == 2


def test_placements_of_suspects_are_ignored() -> None:
    state = state_with(executors=2, shards=2)
    owned_key = next(key for key, owner in owners_by_key(state).items() if owner == "e1")
    crash(state, "e1", (owned_key, "e2"), withhold_at=1)
    assert shard_record(state, owned_key).state is ShardState.VACANT


def test_a_failed_start_is_a_strike() -> None:
    state = state_with(executors=2, shards=2)
    owner = owners_by_key(state)["0"]
    assert owner is not None
    apply_ok(state, cmd.acknowledge(owner, failed=[("0", shard_record(state, "0").epoch)]))
    only = shard_record(state, "0").strikes[0]
    assert (only.kind, only.executor) == (StrikeKind.FAILED_START, owner)


def test_strikes_are_bounded_and_the_oldest_go_first() -> None:
    record = Shard(key="x")
    for number in range(STRIKES_MAX + 5):
        record = add_strike(record, Strike(kind=StrikeKind.CRASH, executor=str(number), at_ms=0))
    assert [s.executor for s in record.strikes] == [str(n) for n in range(5, STRIKES_MAX + 5)]


def test_park_keeps_strikes_and_emits_event() -> None:
    state = state_with(executors=2, shards=4)
    owned_key = next(key for key, owner in owners_by_key(state).items() if owner == "e1")
    crash(state, "e1")
    apply_ok(state, park_as_poison(owned_key))
    parked = shard_record(state, owned_key)
    assert (parked.state, parked.note, len(parked.strikes)) == (ShardState.PARKED, "why", 1)
    event = list(namespace_of(state).events)[-1]
    assert (event.kind, event.cause, event.executor, event.detail) == (
        EventKind.SHARD_PARKED,
        "poison",
        "e1",
        "why",
    )


def test_stale_park_is_refused() -> None:
    state = state_with(executors=2, shards=4)
    owned_key = next(key for key, owner in owners_by_key(state).items() if owner == "e1")
    assert expect_refusal(state, park_as_poison("nope")).reason is commands.Reason.SHARD_NOT_FOUND
    crash(state, "e1")
    # The park names the wrong number of strikes here, and below the shard has an owner again.
    assert (
        expect_refusal(state, park_as_poison(owned_key, strikes=2)).reason
        is commands.Reason.CONFLICT
    )
    move_to(state, owned_key, "e2")
    assert expect_refusal(state, park_as_poison(owned_key)).reason is commands.Reason.CONFLICT


def test_unpark_clears_strikes() -> None:
    state = state_with(executors=2, shards=4)
    owned_key = next(key for key, owner in owners_by_key(state).items() if owner == "e1")
    crash(state, "e1")
    apply_ok(state, park_as_poison(owned_key))
    apply_ok(state, cmd.unpark(owned_key))
    assert shard_record(state, owned_key).state is ShardState.VACANT
    assert not shard_record(state, owned_key).strikes


def test_forgetting_strikes_clears_them_except_on_parked_shards() -> None:
    state = state_with(executors=2, shards=6)
    first, second, third = (key for key, owner in owners_by_key(state).items() if owner == "e1")
    crash(state, "e1")
    apply_ok(state, cmd.park(third))
    assert apply_ok(state, forget_strikes(first, second, third, "nope")).count == 2
    assert [strikes(state, key) for key in (first, second, third)] == [[], [], ["e1"]]
    assert event_kinds(state)[-1] is EventKind.STRIKES_FORGOTTEN
    before = namespace_of(state).revision
    assert apply_ok(state, forget_strikes(first)).count == 0
    assert namespace_of(state).revision == before


def test_strikes_survive_moves() -> None:
    state = state_with(executors=3, shards=3)
    owned_key = next(key for key, owner in owners_by_key(state).items() if owner == "e1")
    crash(state, "e1")
    move_to(state, owned_key, "e2")
    crash(state, "e2")
    assert strikes(state, owned_key) == ["e1", "e2"]
    assert shard_record(state, owned_key).cause is Cause.LOST
