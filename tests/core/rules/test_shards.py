"""The state machine's rules that declare (create), retire, park and pin shards.

`applied` and `refused` apply a command and assert that outcome. `empty(n)` is a fixed namespace of
n shards, `empty()` an open one, and `fleet(executors, shards)` deals shards to e1, e2, ... in turn.
A shard's `fate` says that it is parked or retired, or will be once its owner has stopped it;
`release` acknowledges that stop.

`shard(state)` and `epoch(state)` read shard 0 unless given a key. `held` gives what an executor is
told to do with each shard, and `placeable` holds the unassigned shards. `close` removes an executor
and takes (shard, new owner) pairs. An outcome's `count` is the number of shards affected. An
unchanged revision shows that a command had no effect.
"""

from coordinator.core import commands as c
from coordinator.core.commands import Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause, Fate, ShardState
from coordinator.core.model.types import NamespaceKind
from tests.core.builders import (
    applied,
    assign,
    close,
    declare,
    empty,
    epoch,
    fleet,
    held,
    namespace_of,
    owners,
    park,
    pin,
    refused,
    release,
    retire,
    set_policy,
    shard,
    start,
    unpark,
    unpin,
)

OPEN = NamespaceKind.OPEN


# Declaring.


def test_declare_is_idempotent() -> None:
    state = empty()
    outcome = applied(state, declare("a", "b", "a"))
    assert (outcome.count, outcome.created) == (2, True)
    revision = namespace_of(state).revision
    assert applied(state, declare("b", "a")).count == 0
    assert namespace_of(state).revision == revision
    assert sorted(namespace_of(state).placeable) == ["a", "b"]


def test_fixed_namespace_refuses_new_keys() -> None:
    state = empty(shards=2)
    assert applied(state, declare("0", "1")).count == 0
    assert refused(state, declare("0", "2")).reason is Reason.SHARD_NOT_FOUND


def test_declaring_beyond_max_shards_declares_nothing() -> None:
    state = empty(policy=Policy(max_shards=2))
    assert refused(state, declare("a", "b", "c")).reason is Reason.QUOTA_EXCEEDED
    applied(state, declare("a", "b"))
    assert "room for 0" in refused(state, declare("c")).detail
    applied(state, set_policy(Policy(max_shards=1)))
    assert "room for 0" in refused(state, declare("c")).detail


# Retiring.


def test_unowned_shard_is_retired_at_once_and_can_be_recreated() -> None:
    state = empty()
    applied(state, declare("a"))
    applied(state, retire("a"))
    assert refused(state, retire("a")).reason is Reason.SHARD_NOT_FOUND
    assert applied(state, declare("a")).created


def test_owned_shard_is_retired_after_release() -> None:
    state = fleet(executors=1, shards=1, kind=OPEN)
    first = epoch(state)
    applied(state, retire("0"))
    assert held(state, "e1") == {"0": "release"}
    applied(state, retire("0"))
    release(state)
    assert namespace_of(state).shards == {}
    # A shard that is created again under the same key gets a higher epoch.
    applied(state, declare("0"))
    assign(state, ("0", "e1"))
    assert epoch(state) > first


def test_a_parked_shard_can_be_retired_before_and_after_its_owner_stopped() -> None:
    state = fleet(executors=1, shards=2, kind=OPEN)
    applied(state, park("0"))
    release(state, "0")
    applied(state, retire("0"))
    applied(state, park("1"))
    applied(state, retire("1"))
    # While it is being retired, the shard can be neither parked nor unparked.
    assert refused(state, park("1")).reason is Reason.CONFLICT
    assert applied(state, unpark("1")).count == 0
    release(state, "1")
    assert namespace_of(state).shards == {}


def test_owner_loss_completes_retirement() -> None:
    state = fleet(executors=2, shards=2, kind=OPEN)
    applied(state, retire("0"))
    applied(state, close("e1", ("0", "e2")))
    assert owners(state) == {"1": "e2"}


def test_shards_of_a_fixed_namespace_cannot_be_retired() -> None:
    state = fleet(executors=1, shards=1)
    assert refused(state, retire("0")).reason is Reason.CONFLICT


# Parking.


def test_park_stops_and_unassigns_shard() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, park("0", "poison"))
    assert held(state, "e1") == {"0": "release"}
    release(state)
    after = shard(state)
    assert (after.state, after.fate, after.note) == (ShardState.PARKED, Fate.PARKED, "poison")
    assert assign(state, ("0", "e1")).count == 0


def test_an_unassigned_shard_is_parked_at_once() -> None:
    state = empty(shards=1)
    applied(state, park("0"))
    assert (shard(state).state, shard(state).cause) == (ShardState.PARKED, Cause.OPERATOR)


def test_park_keeps_previous_owner() -> None:
    state = fleet(executors=2, shards=2)
    applied(state, close("e1"))
    applied(state, park("0"))
    assert shard(state).previous == "e1"


def test_second_park_keeps_first_reason() -> None:
    state = empty(shards=1)
    applied(state, park("0", "first"))
    applied(state, park("0", "second"))
    assert shard(state).note == "first"


def test_unpark_frees_only_parked_shards() -> None:
    state = empty(shards=2)
    applied(state, park("0"))
    assert applied(state, unpark("0")).count == 1
    assert (shard(state).state, shard(state).note) == (ShardState.VACANT, "")
    assert applied(state, unpark("1")).count == 0


def test_unknown_shard_is_refused() -> None:
    state = fleet(executors=1, shards=1, kind=OPEN)
    actions: tuple[c.Command, ...] = (retire("9"), park("9"), unpark("9"), pin("9", "e1"))
    for action in (*actions, unpin("9")):
        assert refused(state, action).reason is Reason.SHARD_NOT_FOUND


# Pinning.


def test_pin_does_not_move_shard() -> None:
    state = fleet(executors=2, shards=1)
    applied(state, pin("0", "e2", "cache"))
    assert (shard(state).pin, shard(state).pin_note) == ("e2", "cache")
    assert owners(state) == {"0": "e1"}
    assert list(namespace_of(state).pinned) == ["0"]
    revision = namespace_of(state).revision
    applied(state, pin("0", "e2", "cache"))
    assert namespace_of(state).revision == revision


def test_pin_requires_known_executor() -> None:
    state = fleet(executors=1, shards=1)
    assert refused(state, pin("0", "e9")).reason is Reason.EXECUTOR_NOT_FOUND


def test_unpin_is_idempotent() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, pin("0", "e1"))
    applied(state, unpin("0"))
    assert (shard(state).pin, shard(state).pin_note) == (None, "")
    revision = namespace_of(state).revision
    applied(state, unpin("0"))
    assert namespace_of(state).revision == revision


def test_the_reasons_of_a_park_and_of_a_pin_do_not_mix() -> None:
    state = fleet(executors=1, shards=1)
    applied(state, park("0", "poison"))
    applied(state, pin("0", "e1", "cache"))
    applied(state, unpin("0"))
    assert shard(state).note == "poison"
    applied(state, pin("0", "e1", "cache"))
    applied(state, unpark("0"))
    assert shard(state).pin_note == "cache"


def test_a_pin_outlives_moves_and_the_loss_of_its_executor() -> None:
    state = fleet(executors=2, shards=1)
    applied(state, pin("0", "e1"))
    assert start(state, "0", "e2", Cause.OPERATOR) == 1
    release(state)
    applied(state, close("e1"))
    assert (owners(state), shard(state).pin) == ({"0": "e2"}, "e1")
