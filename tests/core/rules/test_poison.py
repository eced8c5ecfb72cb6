"""The state machine's rules for recording strikes and parking poison shards.

A crash adds a strike to every shard of the executor. With `withhold_at=n`, shards that reach n
crashes are suspects: they are left without an owner, for the leader to place. A strike is fresh if
it is the shard's first, or the shard was reassigned since its previous one. `namespace.strikes`
holds the keys of the shards with strikes.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn. Incarnations of e1 are
named e1-1, e1-2 and so on. In a restart in place, the new incarnation knows that its predecessor is
dead and inherits the shards at once.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import Cause, Shard, ShardState, Strike, StrikeKind
from coordinator.core.rules.poison import STRIKES_MAX, add_strike
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    epoch_of,
    event_kinds,
    expect_refusal,
    last_event,
    namespace_of,
    shard_record,
    state_with,
)
from tests.core.command_builders import AT_MS, NS


def crash_executor(state: ClusterState, executor: str) -> None:
    apply_ok(state, replace(cmd.close_incarnation(executor), is_crash=True))


def strike_executors(state: ClusterState, key: str) -> list[str]:
    """The executor of each of the shard's strikes, oldest first."""
    return [strike.executor for strike in shard_record(state, key).strikes]


def poison_park_command(key: str, *, strikes: int = 1) -> commands.ParkPoison:
    """The leader's park, which requires an unassigned shard with exactly this many strikes."""
    return commands.ParkPoison(
        namespace=NS, key=key, strikes=strikes, note="it crashes", at_ms=AT_MS
    )


def forget_strikes_command(*keys: str) -> commands.ForgetStrikes:
    """The leader's command that clears these shards' strikes. Its reason is free text."""
    return commands.ForgetStrikes(namespace=NS, keys=keys, reason="storm", at_ms=AT_MS)


def test_crash_strikes_only_owned_shards() -> None:
    state = state_with(executors=2, shards=4)
    crash_executor(state, "e1")
    strikes = {key: strike_executors(state, key) for key in namespace_of(state).shards}
    assert strikes == {"0": ["e1"], "1": [], "2": ["e1"], "3": []}
    assert sorted(namespace_of(state).strikes) == ["0", "2"]


def test_clean_close_adds_no_strike() -> None:
    state = state_with(executors=2, shards=4)
    apply_ok(state, replace(cmd.close_incarnation("e1"), is_crash=False, withhold_at=1))
    assert not namespace_of(state).strikes


def test_strike_after_restart_in_place_is_not_fresh() -> None:
    state = state_with(executors=1, shards=2)
    for dead, successor in (("e1-1", "e1-2"), ("e1-2", "e1-3")):
        restart = cmd.join("e1", incarnation=successor, predecessor_dead=dead)
        apply_ok(state, replace(restart, is_crash=True))
    assert [strike.is_fresh for strike in shard_record(state, "0").strikes] == [True, False]
    assert shard_record(state, "0").executor == "e1"


def test_a_successor_that_waited_inherits_with_a_strike() -> None:
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert not namespace_of(state).strikes
    apply_ok(state, replace(cmd.inherit_shards("e1"), is_crash=True))
    assert strike_executors(state, "0") == ["e1"]


def test_suspects_are_left_unassigned_instead_of_inherited() -> None:
    state = state_with(executors=2, shards=4)
    crash_executor(state, "e2")
    apply_ok(state, cmd.move_shard("1", target="e1"))
    restart = cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1")
    apply_ok(state, replace(restart, is_crash=True, withhold_at=2))
    # Shard 1 was in both crashes. Shards 0 and 2 were in one, and are inherited.
    assert shard_record(state, "1").state is ShardState.VACANT
    assert shard_record(state, "1").previous == "e1"  # its former owner
    assert sorted(namespace_of(state).owned("e1")) == ["0", "2"]


def test_placements_of_suspects_are_ignored() -> None:
    state = state_with(executors=2, shards=2)
    close = cmd.close_incarnation("e1", new_owners=[("0", "e2")])
    apply_ok(state, replace(close, is_crash=True, withhold_at=1))
    assert shard_record(state, "0").state is ShardState.VACANT


def test_a_failed_start_is_a_strike() -> None:
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))]))
    (strike,) = shard_record(state, "0").strikes
    assert (strike.kind, strike.executor) == (StrikeKind.FAILED_START, "e1")


def test_strikes_are_bounded_and_the_oldest_go_first() -> None:
    record = Shard(key="x")
    for number in range(STRIKES_MAX + 5):
        record = add_strike(record, Strike(kind=StrikeKind.CRASH, executor=str(number), at_ms=0))
    assert [s.executor for s in record.strikes] == [str(n) for n in range(5, STRIKES_MAX + 5)]


def test_park_keeps_strikes_and_emits_event() -> None:
    state = state_with(executors=2, shards=4)
    crash_executor(state, "e1")
    apply_ok(state, poison_park_command("0"))
    parked = shard_record(state, "0")
    assert (parked.state, parked.note, len(parked.strikes)) == (ShardState.PARKED, "it crashes", 1)
    event = last_event(state)
    assert event.kind == EventKind.SHARD_PARKED
    assert event.cause == "poison"
    assert event.executor == "e1"
    assert event.detail == "it crashes"


def test_stale_park_is_refused() -> None:
    state = state_with(executors=2, shards=4)
    assert expect_refusal(state, poison_park_command("unknown")).reason is Reason.SHARD_NOT_FOUND
    crash_executor(state, "e1")
    # The shard has one strike, not two.
    assert expect_refusal(state, poison_park_command("0", strikes=2)).reason is Reason.CONFLICT
    # The shard has an owner again.
    apply_ok(state, cmd.move_shard("0", target="e2"))
    assert expect_refusal(state, poison_park_command("0")).reason is Reason.CONFLICT


def test_unpark_clears_strikes() -> None:
    state = state_with(executors=2, shards=4)
    crash_executor(state, "e1")
    apply_ok(state, poison_park_command("0"))
    apply_ok(state, cmd.unpark("0"))
    assert shard_record(state, "0").state is ShardState.VACANT
    assert not shard_record(state, "0").strikes


def test_forgetting_strikes_clears_them_except_on_parked_shards() -> None:
    state = state_with(executors=2, shards=6)
    crash_executor(state, "e1")  # the owner of shards 0, 2 and 4
    apply_ok(state, cmd.park("4"))
    assert apply_ok(state, forget_strikes_command("0", "2", "4", "unknown")).count == 2
    assert [strike_executors(state, key) for key in ("0", "2", "4")] == [[], [], ["e1"]]
    assert event_kinds(state)[-1] is EventKind.STRIKES_FORGOTTEN
    before = namespace_of(state).revision
    assert apply_ok(state, forget_strikes_command("0")).count == 0
    assert namespace_of(state).revision == before


def test_strikes_survive_moves() -> None:
    state = state_with(executors=3, shards=3)
    crash_executor(state, "e1")
    apply_ok(state, cmd.move_shard("0", target="e2"))
    crash_executor(state, "e2")
    assert strike_executors(state, "0") == ["e1", "e2"]
    assert shard_record(state, "0").cause is Cause.LOST
