"""Applying a command never breaks a pool or ceiling, whatever the leader planned.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn; none of them is in
zone "eu". An outcome's `count` is the number of shards that the command affected.

*Memory* is a size that each shard reports, and that a ceiling can limit per executor. An *import*
is an operator's command that creates or updates shards from a list, which may include pins.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.pools import Pool
from coordinator.core.rules.memory_and_pins import pin_conflicts
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    epoch_of,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    owners_by_key,
    start_handoff,
    state_with,
    state_without_executors,
    unassigned_keys,
)
from tests.core.command_builders import NS
from tests.store.encoding import decode_snapshot

TWO_PER_EXECUTOR = Policy(max_shards_per_executor=2)
SHARD_0_IN_EU = Policy(pools=(Pool(name="eu", keys=("0",), zones=("eu",)),))
"""Shard 0 is in a pool named "eu", which may run only on executors in the zone of that name."""
MEMORY_CEILING = Policy(max_memory_per_executor=100, default_shard_memory=10)


def record_memory_command(memory_by_key):
    return commands.RecordMemory(namespace=NS, sizes=tuple(memory_by_key.items()))


def test_one_command_cannot_overfill_an_executor():
    state = state_with(executors=2, shards=4, policy=TWO_PER_EXECUTOR, are_placed=False)
    # The third placement on e1 is skipped.
    assert assign_shards(state, ("0", "e1"), ("1", "e1"), ("2", "e1"), ("3", "e2")).count == 3
    # When e1 is lost, e2 has room for only one of its two shards.
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2"), ("1", "e2")]))
    assert owners_by_key(state) == {"0": "e2", "1": None, "2": None, "3": "e2"}


def test_a_shard_in_a_handoff_counts_at_both_ends():
    state = state_with(executors=3, shards=4, policy=TWO_PER_EXECUTOR)
    # e1 owns shards 0 and 3, and e2 owns 1. While shard 0 moves, both are full.
    assert start_handoff(state, "0", target="e2").count == 1
    assert start_handoff(state, "2", target="e2").count == 0
    assert start_handoff(state, "2", target="e1").count == 0
    acknowledge_release(state, "0")
    assert owners_by_key(state)["0"] == "e2"
    assert start_handoff(state, "2", target="e1").count == 1


def import_pin_command(key, executor):
    return cmd.import_shards(commands.ImportedShard(key=key, pin=executor))


@pytest.mark.parametrize("build_command", [cmd.move_shard, cmd.pin, import_pin_command])
@pytest.mark.parametrize(
    ("policy", "error"),
    [
        (TWO_PER_EXECUTOR, "'e2' is at its ceiling of 2 shards"),
        (SHARD_0_IN_EU, "belongs to pool 'eu', but executor 'e2' to pool 'default'"),
        (MEMORY_CEILING, "needs 81 of memory, but executor 'e2' already uses 20 of 100"),
    ],
)
def test_a_refused_move_or_pin_names_the_limit_that_it_would_break(build_command, policy, error):
    state = state_with(executors=2, shards=4)
    apply_ok(state, cmd.set_policy(policy))
    # e2 owns two shards of the default memory 10, so one of 81 exceeds its ceiling of 100.
    apply_ok(state, record_memory_command({"0": 81}))
    assert error in expect_refusal(state, build_command("0", "e2")).detail


def test_a_policy_that_contradicts_a_pin_is_refused():
    state = state_with(executors=2, shards=4)
    for key, executor in owners_by_key(state).items():
        apply_ok(state, cmd.pin(key, executor))
    # Shards 0 and 2 are pinned to e1. Pins to the absent e2 are not checked.
    apply_ok(state, cmd.close_incarnation("e2"))
    # A pool that excludes e1, or a ceiling below its two pins, is refused.
    refusal = expect_refusal(state, cmd.set_policy(SHARD_0_IN_EU))
    assert "shard '0' would be in pool 'eu'" in refusal.detail
    policy = Policy(max_shards_per_executor=1)
    assert "pinned to 'e1'" in expect_refusal(state, cmd.set_policy(policy)).detail
    # With both changes, shard 0 must be unpinned for its pool, and shard 2 then fits the ceiling.
    both = replace(SHARD_0_IN_EU, max_shards_per_executor=1)
    assert {key for key, _reason in pin_conflicts(namespace_of(state), both)} == {"0"}
    # A ceiling that fits the pins is accepted.
    apply_ok(state, cmd.set_policy(TWO_PER_EXECUTOR))


def test_an_import_may_pin_to_the_full_owner_or_an_absent_executor():
    state = state_with(executors=2, shards=4, policy=TWO_PER_EXECUTOR)
    # e1 is full but owns the shard already, the second pin is a repeat, and "late" has not joined.
    for executor in ("e1", "e1", "late"):
        apply_ok(state, import_pin_command("0", executor))
        assert namespace_of(state).shards["0"].pin == executor


def test_a_pin_that_is_outside_its_pool_already_does_not_block_adding_another_pool():
    state = state_with(executors=1, shards=2)
    apply_ok(state, cmd.set_policy(SHARD_0_IN_EU))
    # The pin is accepted because "late" is unknown. It then joins outside the pool of shard 0.
    apply_ok(state, import_pin_command("0", "late"))
    apply_ok(state, cmd.join("late"))
    # The new policy must be applied, not refused.
    other = Pool(name="other", keys=("x",), zones=("x",))
    apply_ok(state, cmd.set_policy(Policy(pools=(*SHARD_0_IN_EU.pools, other))))


@pytest.mark.parametrize("warmup", [False, True])
def test_a_handoff_does_not_complete_if_a_new_pool_excludes_its_target(warmup):
    state = state_with(executors=2, shards=2, policy=Policy(handoff=HandoffPolicy(warmup=warmup)))
    start_handoff(state, "0", target="e2")
    apply_ok(state, cmd.set_policy(SHARD_0_IN_EU))
    apply_ok(state, cmd.acknowledge("e2", prepared=[("0", epoch_of(state, "0"))]))
    acknowledge_release(state, "0")
    # After a warm-up the owner keeps the shard. Otherwise it has stopped it, and nobody gets it.
    assert owners_by_key(state)["0"] == ("e1" if warmup else None)


@pytest.mark.parametrize("is_announced", [False, True])
def test_a_restart_with_a_lower_ceiling_returns_only_what_fits(is_announced):
    state = state_with(executors=1, shards=5)
    if is_announced:
        leave_for_restart(state, "e1")
    # The new incarnation has proof that the old one has exited, so it need not wait for a lease.
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1", max_shards=2))
    assert len(namespace_of(state).owned("e1")) == 2
    assert len(unassigned_keys(state)) == 3


@pytest.mark.parametrize("is_held", [False, True])
def test_only_a_running_shard_is_adopted_outside_its_pool(is_held):
    # After a loss of state, e1 claims shard 0. `is_held` says that it still runs the shard.
    state = state_without_executors(policy=SHARD_0_IN_EU, is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    claimed = state.next_epoch + 50
    apply_ok(state, cmd.adopt_claims("e1", ("0", claimed), is_held=is_held))
    assert owners_by_key(state) == {"0": "e1" if is_held else None}
    # Either way, later epochs are above the claimed one.
    assert state.next_epoch > claimed


def test_memory_follows_a_shard_and_survives_a_snapshot():
    state = state_with(executors=2, shards=4, policy=MEMORY_CEILING)
    assert apply_ok(state, record_memory_command({"0": 5, "1": 7, "missing": 1})).count == 2
    apply_ok(state, record_memory_command({"0": 30}))
    start_handoff(state, "0", target="e2")
    restored = decode_snapshot(encode_snapshot(state.view()))
    # Each total is (shards with a reported size, their memory). Shard 0 counts at both ends.
    assert namespace_of(restored).memory.totals == {"e1": (1, 30), "e2": (2, 37)}
    # Parking forgets a shard's size.
    apply_ok(state, cmd.park("0"))
    acknowledge_release(state, "0")
    assert namespace_of(state).memory.by_key == {"1": 7}


def test_loading_a_snapshot_drops_the_memory_of_unknown_shards():
    namespace = namespace_of(state_with(executors=2, shards=4, policy=MEMORY_CEILING))
    image = replace(namespace.image(), memory={"missing": 1})
    assert not NamespaceState.from_image(image).memory.by_key


@pytest.mark.parametrize(
    "command",
    [
        *map(cmd.set_policy, (TWO_PER_EXECUTOR, SHARD_0_IN_EU, MEMORY_CEILING)),
        cmd.join("e1", max_memory=1),
        record_memory_command({"0": 1}),
    ],
)
def test_limits_need_format_2(command):
    """`readable` is the newest storage format that all nodes can read."""
    written_format, decoded = FORMATS.decode(FORMATS.encode(command, readable=2))
    assert (written_format, decoded) == (2, command)
    with pytest.raises(NotReadableYetError):
        FORMATS.encode(command, readable=1)
