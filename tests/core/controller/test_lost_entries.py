"""Recovery from a state that lacks the latest log entries, as on a node that was far behind.

Most tests copy the state, let the fleet move on, and then recover from the stale copy. A recovery
raises the epochs to `NEW_EPOCH_BASE` and opens a claim window. It is forced by an operator, follows
the loss of most nodes' state, or follows the detection of old journals. `World` runs the real
controller against simulated executors (`members`) in virtual time, and checks at every tick that no
shard runs twice.

A *successor* is the new incarnation of a restarted executor. It *waits* for its predecessor's lease
to expire, and then *inherits* that incarnation's shards. `validate_heartbeat` returns None if the
lease can be renewed, and `rejected_claims` lists the shards that the renewal leaves out.
`shard_reports(s0=7)` reports shard "0" at epoch 7. In `state_with`, e1 owns the even keys.

`running_world` is a fleet whose shards all run, and `run_until_settled` runs until that is so
again. `runs(key)` lists the executors that run a shard. `build_heartbeat` defaults to e1 and its
first incarnation, e1-1. A *survivor* is an executor that kept running through the recovery.
`plan_window` returns the commands that close the claim window, or none if it must stay open.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.controller import claim_window
from coordinator.core.controller.membership import join_command
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.claims import rejected_claims
from coordinator.core.tracking.heartbeat import RequiredAction
from tests.core import command_builders as cmd
from tests.core.builders import (
    EPOCH_BASE,
    acknowledge_release,
    apply_ok,
    epoch_of,
    expect_refusal,
    namespace_of,
    owners_by_key,
    state_with,
)
from tests.core.command_builders import AT_MS
from tests.core.controller.test_claim_window import (
    LEASE_S,
    NOW,
    build_heartbeat,
    is_recovered,
    new_soft_state,
    running_world,
    shard_reports,
)
from tests.core.controller_world import EPOCHS_PER_CLUSTER

NEW_EPOCH_BASE = EPOCH_BASE + EPOCHS_PER_CLUSTER
FORCED_RECOVERY = commands.ForceNewCluster(
    cluster_id="c2", former_id="cluster", epoch_base=NEW_EPOCH_BASE, at_ms=0
)
STATE_LOSS_RECOVERY = commands.RecoverCluster(cluster_id="2", epoch_base=NEW_EPOCH_BASE, at_ms=0)
OLD_JOURNALS_RECOVERY = replace(STATE_LOSS_RECOVERY, outdated_id="cluster")
every_recovery = pytest.mark.parametrize(
    "recovery",
    [FORCED_RECOVERY, STATE_LOSS_RECOVERY, OLD_JOURNALS_RECOVERY],
    ids=["forced", "state lost", "old journals"],
)


def copy_state(world):
    return ClusterState.from_image(world.state.image())


def recover(world, stale_state, recovery=FORCED_RECOVERY):
    world.state = stale_state
    world.apply_command(recovery)
    world.elect_leader()


def restart(world, name):
    """Restart an executor, and run until the new incarnation has joined."""
    world.executors[name].restart()
    world.run_for(seconds=0.2)


def move_one_shard(world, source, target):
    key = min(world.namespace.owned(source))
    world.apply_command(cmd.move_shard(key, target=target))
    world.run_until(lambda w: w.executors_running(key) == [target], within_s=5)
    return key


def assert_nothing_stops(world):
    """Run for 2.5 leases. Assert that no running shard stops, and that the recovery completes."""
    before = {key: world.executors_running(key) for key in world.namespace.shards}
    for _ in range(round(25 * LEASE_S)):  # 10 ticks per second
        world.tick()
        assert all(world.executors_running(key) == names for key, names in before.items() if names)
    assert is_recovered(world)


@every_recovery
def test_a_successor_that_inherited_in_lost_entries_keeps_its_shards(recovery):
    world = running_world(executors=2, shards=6)
    restart(world, "e1")
    stale_state = copy_state(world)
    world.run_until_settled()
    key = move_one_shard(world, "e2", "e1")
    recover(world, stale_state, recovery)
    assert_nothing_stops(world)
    assert world.owners[key] == "e1"


def test_a_survivor_that_is_still_receiving_batches_is_not_renewed():
    """The 250 shards of e1 pass to its new incarnation in batches of 200."""
    state = state_with(executors=2, shards=500)
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    # The stale state knows only e1-1. An epoch above all of its own shows that e1-2 is newer.
    survivor = build_heartbeat(incarnation="e1-2", shards=shard_reports(s1=9_999))
    apply_ok(state, join_command(namespace_of(state), soft, survivor, AT_MS))
    assert namespace_of(state).executors["e1"].ending  # more batches are pending
    # INHERIT: the leader must commit the rest of the transfer before it renews the lease.
    assert soft.validate_heartbeat(namespace_of(state), survivor) is RequiredAction.INHERIT


def test_a_waiting_successor_is_renewed_for_no_shard_and_extends_the_window():
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    waiting = build_heartbeat(
        incarnation="e1-2", shards=shard_reports(s0=epoch_of(state, "0")), lease_s=60.0
    )
    assert soft.validate_heartbeat(namespace_of(state), waiting) is None
    assert rejected_claims(namespace_of(state), waiting) == ["0"]
    soft.record_heartbeat(namespace_of(state), waiting)
    # The reported lease, plus 1 %.
    assert claim_window.window_ends_at(namespace_of(state), soft, NOW) == pytest.approx(NOW + 60.6)


@pytest.mark.parametrize(
    "ending", [cmd.join("e1", incarnation="e1-2"), cmd.evict("e1")], ids=["replaced", "evicted"]
)
def test_the_window_stays_open_while_an_old_handoff_waits_for_a_replaced_or_evicted_owner(ending):
    state = state_with(executors=2, shards=2)
    apply_ok(state, cmd.move_shard("0", target="e2"))
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    ends_at = claim_window.window_ends_at(namespace_of(state), soft, NOW)
    # The open handoff alone does not extend the window.
    assert claim_window.window_ends_at(namespace_of(state), soft, ends_at) == ends_at
    apply_ok(state, ending)
    assert claim_window.plan_window(namespace_of(state), soft, ends_at, AT_MS) == []
    # It is extended by two leases, to three in total.
    extended_to = claim_window.window_ends_at(namespace_of(state), soft, ends_at)
    assert ends_at < extended_to < NOW + 4 * 10.1


# What the stale state knows about an executor. Each function returns its name.
def owned_nothing(world):
    world.add_executor("e3")
    world.run_for(seconds=0.2)
    return "e3"


def was_waiting_successor(world):
    restart(world, "e1")
    return "e1"


def was_running(_world):
    return "e1"


def was_evicted(world):
    world.apply_command(cmd.evict("e1"))
    return "e1"


@every_recovery
@pytest.mark.parametrize("has_started", [True, False])
@pytest.mark.parametrize(
    "prepare_stored_state", [owned_nothing, was_waiting_successor, was_evicted, was_running]
)
def test_an_executor_whose_restart_was_lost_keeps_running(
    prepare_stored_state, has_started, recovery
):
    world = running_world(executors=2, shards=6)
    name = prepare_stored_state(world)
    stale_state = copy_state(world)
    restart(world, name)
    # The new incarnation also comes to run shards, of which the stale state knows nothing.
    if has_started:
        move_one_shard(world.run_until_settled(), "e2", name)
    incarnation = world.executors[name].incarnation
    recover(world, stale_state, recovery)
    assert_nothing_stops(world)
    # The leader never closed the incarnation, so it did not have to join again.
    assert (world.executors[name].incarnation, world.executors[name].close_cause) == (
        incarnation,
        "",
    )


@pytest.mark.parametrize("has_reported", [True, False])
def test_an_older_incarnation_of_the_same_executor_is_still_refused_as_superseded(has_reported):
    state = state_with(executors=2, shards=2)
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    if has_reported:
        soft.record_heartbeat(namespace_of(state), build_heartbeat())
    # Either e1-1 has reported to this leader, or e1-0 reveals its age by an outdated epoch.
    older_incarnation = build_heartbeat(
        incarnation="e1-0",
        shards={} if has_reported else shard_reports(s1=epoch_of(state, "0") - 1),
    )
    assert (
        expect_refusal(
            state, join_command(namespace_of(state), soft, older_incarnation, AT_MS)
        ).cause
        == "superseded"
    )


# What happens to e1 before the recovery or during its claim window.
def unchanged(world):
    pass


def restarts_in_the_window(world):
    world.run_for(LEASE_S / 2)
    restart(world, "e1")


def is_evicted_in_the_window(world):
    world.run_for(LEASE_S / 2)
    world.apply_command(cmd.evict("e1"))


def has_a_hung_release(world):
    key = min(world.namespace.owned("e1"))
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))


@pytest.mark.parametrize(
    ("before", "during"),
    [
        (unchanged, unchanged),
        (has_a_hung_release, unchanged),
        (unchanged, restarts_in_the_window),
        (unchanged, is_evicted_in_the_window),
    ],
)
def test_every_shard_has_a_new_epoch_when_the_claim_window_closes(before, during, monkeypatch):
    monkeypatch.setattr(claim_window, "REISSUED_PER_STEP", 1)  # new epochs take several steps
    world = running_world(executors=2, shards=6)
    before(world)
    recover(world, copy_state(world))
    started_at = world.now
    during(world)
    world.run_until(lambda w: w.namespace.info.window is None, within_s=2 * LEASE_S)
    assert world.now - started_at < 1.1 * LEASE_S
    assert min(shard.epoch for shard in world.namespace.shards.values()) >= NEW_EPOCH_BASE


@pytest.mark.parametrize("is_deleted_before", [True, False])
@pytest.mark.parametrize("is_stopping", [True, False])
def test_a_recovery_does_not_bring_back_a_retired_shard(is_deleted_before, is_stopping):
    """A late heartbeat claims the shard, as still stopping or as stopped after a lost lease."""
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    retired_epoch = epoch_of(state, "0")
    late_heartbeat = (
        build_heartbeat(shards=shard_reports(s0=retired_epoch))
        if is_stopping
        else build_heartbeat(last_held={"0": retired_epoch})
    )
    apply_ok(state, cmd.retire("0"))
    if is_deleted_before:
        acknowledge_release(
            state, "0"
        )  # the owner acknowledges the stop, which deletes a retired shard
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    soft.record_heartbeat(namespace_of(state), build_heartbeat("e2"))
    if not is_deleted_before:
        acknowledge_release(state, "0")
    assert soft.validate_heartbeat(namespace_of(state), late_heartbeat) is None
    soft.record_heartbeat(namespace_of(state), late_heartbeat)
    # Only a shard that is reported as running can be left out of the renewal.
    assert rejected_claims(namespace_of(state), late_heartbeat) == (["0"] if is_stopping else [])
    assert soft.claims.waiting(namespace_of(state)) == {}  # no claim is left to grant


def test_a_shard_that_was_created_again_in_lost_entries_is_claimed():
    world = running_world(executors=2, shards=6, kind=NamespaceKind.OPEN)
    world.apply_command(cmd.retire("0"))
    stale_state = copy_state(world.run_for(seconds=1.0))
    assert "0" not in owners_by_key(stale_state)
    world.apply_command(commands.DeclareShards(namespace=world.namespace.info.name, keys=("0",)))
    owner = world.run_until_settled().owners["0"]
    recover(world, stale_state)
    world.run_for(seconds=2.5)
    assert world.owners["0"] == owner
