"""Recovery from a state that lacks the latest log entries, as on a node that was far behind.

Most tests copy the state, let the fleet move on, and then recover from the stale copy. A recovery
raises the epochs to `NEW_EPOCH_BASE` and opens a claim window.

A *successor* is the new incarnation of a restarted executor. It *waits* for its predecessor's lease
to expire, and then *inherits* that incarnation's shards. `validate_heartbeat` returns None if the
lease can be renewed, and `rejected_claims` lists the shards that the renewal leaves out.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. A heartbeat is by default from e1-1, and is received at `NOW`, when
the leader's term begins.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.types import NamespaceKind
from coordinator.core.ownership.decisions import claim_window
from coordinator.core.ownership.decisions.membership import join_command
from coordinator.core.ownership.trackers.claims import rejected_claims
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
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
from tests.core.controller.recovery import (
    heartbeat_with_report,
    is_recovered,
    is_window_closed,
    settled_world,
)
from tests.core.controller_world import (
    EPOCHS_PER_CLUSTER,
    LEASE_EXPIRY_S,
    LEASE_S,
    NO_BALANCING,
    TICK_S,
    World,
)
from tests.core.heartbeats import NOW, new_soft_state, reported_epochs

NEW_EPOCH_BASE = EPOCH_BASE + EPOCHS_PER_CLUSTER
LOST_EPOCH = 9_999
"""An epoch above any in the stale state."""

# A cluster recovers when an operator forces one surviving node to continue, when running nodes have
# lost state, or when it finds that it has been serving from old copies of its journals (Raft logs).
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


def copy_state(world: World):
    return ClusterState.from_image(world.state.image())


def recover_from(world: World, stale_state, recovery=FORCED_RECOVERY):
    world.state = stale_state
    world.apply_command(recovery)
    world.elect_leader()


def restart_and_join(world: World, name):
    world.executors[name].restart()
    world.run_for(seconds=0.2)


def move_one_shard(world: World, *, source, target):
    """Move a shard, wait until it runs on the target, and return its key."""
    key = world.keys_owned_by(source)[0]
    world.apply_command(cmd.move_shard(key, target=target))
    world.run_until(lambda w: w.executors_running(key) == [target], within_s=5)
    return key


def assert_recovers_without_stopping_a_shard(world: World):
    before = {key: world.executors_running(key) for key in world.namespace.shards}
    for _ in range(round(2.5 * LEASE_S / TICK_S)):
        world.tick()
        assert all(world.executors_running(key) == names for key, names in before.items() if names)
    assert is_recovered(world)


@every_recovery
def test_a_successor_that_inherited_in_lost_entries_keeps_its_shards(recovery):
    world = settled_world(executors=2, shards=6)
    restart_and_join(world, "e1")
    stale_state = copy_state(world)
    world.run_until_settled()
    key = move_one_shard(world, source="e2", target="e1")
    recover_from(world, stale_state, recovery)
    assert_recovers_without_stopping_a_shard(world)
    assert world.owners[key] == "e1"


def test_a_successor_is_not_renewed_while_it_still_inherits_shards_in_batches():
    """The 250 shards of e1 pass to its new incarnation in batches of 200."""
    state = state_with(executors=2, shards=500)
    namespace = namespace_of(state)
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    # The stale state knows only e1-1. An epoch above all of its own shows that e1-2 is newer.
    successor = heartbeat_with_report(incarnation="e1-2", shards=reported_epochs({"1": LOST_EPOCH}))
    apply_ok(state, join_command(namespace, soft, successor, AT_MS))
    assert namespace.executors["e1"].ending  # the transfer from e1-1 is unfinished
    # INHERIT: the leader must commit the rest of the transfer before it renews the lease.
    assert validate_heartbeat(namespace, soft, successor) is RequiredAction.INHERIT


def test_a_waiting_successor_is_renewed_for_no_shard_and_extends_the_window():
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    waiting = heartbeat_with_report(
        incarnation="e1-2", shards=reported_epochs({"0": epoch_of(state, "0")}), lease_ttl_s=60.0
    )
    assert validate_heartbeat(namespace, soft, waiting) is None
    assert rejected_claims(namespace, waiting) == ["0"]
    record_heartbeat(namespace, soft, waiting)
    # The reported lease, plus 1 %.
    assert claim_window.window_ends_at(namespace, soft, NOW) == pytest.approx(NOW + 60.6)


@pytest.mark.parametrize(
    "ending", [cmd.join("e1", incarnation="e1-2"), cmd.evict("e1")], ids=["replaced", "evicted"]
)
def test_the_window_stays_open_while_an_old_handoff_waits_for_a_replaced_or_evicted_owner(ending):
    """The shard needs a new epoch, but can get one only when that owner's lease has expired."""
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    apply_ok(state, cmd.move_shard("0", target="e2"))
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    ends_at = claim_window.window_ends_at(namespace, soft, NOW)
    # The open handoff alone does not extend the window.
    assert claim_window.window_ends_at(namespace, soft, ends_at) == ends_at
    apply_ok(state, ending)
    # No command closes the window.
    assert claim_window.plan_window(namespace, soft, ends_at, AT_MS) == []
    # It is extended by two leases, to three in total.
    extended_to = claim_window.window_ends_at(namespace, soft, ends_at)
    assert extended_to == pytest.approx(NOW + 3 * LEASE_EXPIRY_S)


# Each of these functions causes the last event that the stale state knows of an executor, and
# returns that executor's name.
def add_empty_executor(world: World):
    world.add_executor("e3")
    world.run_for(seconds=0.2)
    return "e3"


def restart_e1(world: World):
    restart_and_join(world, "e1")
    return "e1"


def keep_e1_running(_world):
    return "e1"


def evict_e1(world: World):
    world.apply_command(cmd.evict("e1"))
    return "e1"


@pytest.mark.heavy
@every_recovery
@pytest.mark.parametrize("runs_shards", [True, False])
@pytest.mark.parametrize(
    "last_known_event", [add_empty_executor, restart_e1, evict_e1, keep_e1_running]
)
def test_an_executor_whose_restart_was_lost_keeps_running(last_known_event, runs_shards, recovery):
    world = settled_world(executors=2, shards=6)
    name = last_known_event(world)
    stale_state = copy_state(world)
    restart_and_join(world, name)
    # The new incarnation also comes to run shards, of which the stale state knows nothing.
    if runs_shards:
        world.run_until_settled()
        move_one_shard(world, source="e2", target=name)
    incarnation = world.executors[name].incarnation
    recover_from(world, stale_state, recovery)
    assert_recovers_without_stopping_a_shard(world)
    # The leader never closed the incarnation, so it did not have to join again.
    assert world.executors[name].incarnation == incarnation
    assert world.executors[name].close_cause == ""


@pytest.mark.parametrize("has_reported", [True, False])
def test_an_older_incarnation_of_the_same_executor_is_still_refused_as_superseded(has_reported):
    state = state_with(executors=2, shards=2)
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    if has_reported:
        record_heartbeat(namespace_of(state), soft, heartbeat_with_report())
    # The leader can tell that e1-0 is the older one if the registered e1-1 has reported to it, or
    # if e1-0 reports an epoch from before that of "0", the shard of e1-1.
    older_epoch = epoch_of(state, "0") - 1
    older_incarnation = heartbeat_with_report(
        incarnation="e1-0",
        shards={} if has_reported else reported_epochs({"1": older_epoch}),
    )
    refusal = expect_refusal(
        state, join_command(namespace_of(state), soft, older_incarnation, AT_MS)
    )
    assert refusal.cause == "superseded"


# What happens to e1 before the recovery or during its claim window.
def do_nothing(world: World):
    pass


def restart_e1_midway(world: World):
    world.run_for(LEASE_S / 2)
    restart_and_join(world, "e1")


def evict_e1_midway(world: World):
    world.run_for(LEASE_S / 2)
    world.apply_command(cmd.evict("e1"))


def hang_a_stop_on_e1(world: World):
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.move_shard(key, target="e2"))


@pytest.mark.parametrize(
    ("before_recovery", "during_window"),
    [
        (do_nothing, do_nothing),
        (hang_a_stop_on_e1, do_nothing),
        (do_nothing, restart_e1_midway),
        (do_nothing, evict_e1_midway),
    ],
)
def test_every_shard_has_a_new_epoch_when_the_claim_window_closes(
    before_recovery, during_window, monkeypatch
):
    monkeypatch.setattr(claim_window, "REISSUED_PER_STEP", 1)  # new epochs take several steps
    world = settled_world(executors=2, shards=6)
    before_recovery(world)
    recover_from(world, copy_state(world))
    started_at = world.now
    during_window(world)
    world.run_until(is_window_closed, within_s=2 * LEASE_S)
    assert world.now - started_at < 1.1 * LEASE_S
    assert min(shard.epoch for shard in world.namespace.shards.values()) >= NEW_EPOCH_BASE


@pytest.mark.parametrize("is_deleted_before_recovery", [True, False])
@pytest.mark.parametrize("is_stopping", [True, False])
def test_a_recovery_does_not_bring_back_a_retired_shard(is_deleted_before_recovery, is_stopping):
    """A late heartbeat claims the shard, as still stopping or as stopped after a lost lease."""
    state = state_with(executors=2, shards=2, kind=NamespaceKind.OPEN)
    namespace = namespace_of(state)
    retired_epoch = epoch_of(state, "0")
    late_heartbeat = (
        heartbeat_with_report(shards=reported_epochs({"0": retired_epoch}))
        if is_stopping
        else heartbeat_with_report(last_held={"0": retired_epoch})
    )
    apply_ok(state, cmd.retire("0"))
    if is_deleted_before_recovery:
        acknowledge_release(state, "0")  # which deletes a retired shard
    apply_ok(state, FORCED_RECOVERY)
    soft = new_soft_state(state)
    # At the window's first heartbeat, the leader notes which shards have ended or are stopping.
    record_heartbeat(namespace, soft, heartbeat_with_report("e2"))
    if not is_deleted_before_recovery:
        acknowledge_release(state, "0")
    assert validate_heartbeat(namespace, soft, late_heartbeat) is None
    record_heartbeat(namespace, soft, late_heartbeat)
    # Only a shard that is reported as running can be left out of the renewal.
    assert rejected_claims(namespace, late_heartbeat) == (["0"] if is_stopping else [])
    assert soft.claims.waiting(namespace) == {}  # no claim is left to grant


def test_a_shard_that_was_created_again_in_lost_entries_is_claimed():
    world = settled_world(executors=2, shards=6, kind=NamespaceKind.OPEN)
    world.apply_command(cmd.retire("0"))
    world.run_for(seconds=1.0)
    stale_state = copy_state(world)
    assert "0" not in owners_by_key(stale_state)
    world.apply_command(cmd.declare_shards("0"))
    world.run_until_settled()
    owner = world.owners["0"]
    recover_from(world, stale_state)
    world.run_for(seconds=2.5)
    assert world.owners["0"] == owner


@pytest.mark.parametrize("is_cordoned", [False, True])
def test_a_shard_released_in_lost_log_entries_runs_again(is_cordoned):
    world = World(executors=2, shards=6, policy=NO_BALANCING).run_until_settled()
    stale_state = copy_state(world)
    key = move_one_shard(world, source="e1", target="e2")
    world.crash("e2")
    # In the stale state, e1 still owns the shard at an epoch that e1 has released and will never
    # start again. The shard therefore needs a new epoch.
    recover_from(world, stale_state)
    if is_cordoned:
        world.apply_command(cmd.cordon("e1"))
    world.run_for(1.5 * LEASE_S)
    assert world.executors_running(key) == ["e1"]
    assert world.epochs[key] >= NEW_EPOCH_BASE
    assert all(world.executors_running(other) == ["e1"] for other in world.keys_owned_by("e1"))
