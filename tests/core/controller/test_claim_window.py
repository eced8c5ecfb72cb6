"""The claim window: surviving executors keep their shards after the cluster loses its state.

For one lease, heartbeats claim the shards that executors run, and the highest epoch wins.
`last_held` claims are for shards that an executor stopped when its lease ended; they are granted as
the window closes. `validate_heartbeat` returns None if the lease can be renewed, a refusal, or the
`RequiredAction` that the leader must commit first.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. `apply_ok` applies a command and asserts that it succeeds.

`lose_cluster` replaces the cluster with an empty one. `run_until` returns the elapsed time, and
fails after `within_s`. `runs(key)` lists the executors that run a shard. The *soft state* is what
the leader keeps in memory only.

The tests of single heartbeats use `recovering_state`: an open window, executors e1 and e2, and
unassigned shards "0" to "2". `soft.claims.waiting` returns, by executor, the `last_held` claims
that will be granted. `rejected_claims` lists the reported shards that a lease renewal leaves out.
An epoch of 2**52 is higher than any cluster can have issued.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.controller.claim_window import window_ends_at
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import key_error
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.state.claims import ClaimResult
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking import claims as claims_module
from coordinator.core.tracking.claims import (
    CLAIM_BYTES_MAX,
    chunk_claims,
    highest_claim,
    rejected_claims,
)
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    EPOCH_BASE,
    apply_ok,
    close_claim_window,
    epoch_of,
    namespace_of,
    owners_by_key,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, executor_profile
from tests.core.controller_world import (
    EPOCHS_PER_CLUSTER,
    ReportedShard,
    World,
    balance_status,
    fast_balancing_policy,
)

LEASE_S = Policy().lease_ttl_s
WINDOW_S = LEASE_S * 1.01  # one lease, plus 1 % for clock error
NO_BALANCING = fast_balancing_policy(mode=BalancerMode.OFF)
NOW = 1000.0


# A running fleet whose cluster loses its state.


def running_world(executors: int = 4, shards: int = 16, **options: object) -> World:
    world = World(executors=executors, shards=shards, policy=NO_BALANCING, **options)  # type: ignore[arg-type]
    world.run_until_settled(within_s=20)
    return world.run_for(seconds=3)


def is_recovered(world: World) -> bool:
    return world.namespace.info.window is None and world.is_settled()


@pytest.mark.parametrize("kind", list(NamespaceKind))
def test_a_fleet_with_valid_leases_continues_without_a_stop(kind: NamespaceKind) -> None:
    world = running_world(kind=kind)
    before = world.owners
    epochs = {key: record.epoch for key, record in world.namespace.shards.items()}
    world.lose_cluster_state(back_after_s=2)
    for _ in range(round(WINDOW_S * 2 / 0.1)):
        world.tick()
        assert all(world.executors_running(key) == [owner] for key, owner in before.items())
    assert world.owners == before
    assert all(record.epoch > epochs[key] for key, record in world.namespace.shards.items())
    # Every executor is still in its first incarnation.
    assert {m.incarnation_number for m in world.executors.values()} == {1}


@pytest.mark.parametrize("kind", list(NamespaceKind))
def test_a_fleet_with_expired_leases_gets_its_shards_back(kind: NamespaceKind) -> None:
    world = running_world(kind=kind)
    before = world.owners
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    assert not any(world.executors_running(key) for key in before)
    took_s = world.run_until(is_recovered, within_s=20)
    assert took_s == pytest.approx(WINDOW_S, abs=0.5)
    assert world.owners == before
    # Each shard was assigned once, late in the window.
    assert world.shards_moved_since(world.now - took_s + WINDOW_S / 2) == sorted(before)
    assert {m.incarnation_number for m in world.executors.values()} == {1}


def test_shards_of_unreachable_executors_wait_for_their_leases() -> None:
    world = running_world()
    before = world.owners
    world.executors["e1"].is_partitioned = True
    world.executors["e2"].is_alive = False
    world.lose_cluster_state(back_after_s=1)
    world.run_for(WINDOW_S - 0.5)
    assert {owner for owner in world.owners.values() if owner} == {"e3", "e4"}
    assert not any("e1" in world.executors_running(key) for key in before)
    world.run_until(is_recovered, within_s=10)
    unmoved = {key: owner for key, owner in before.items() if owner in {"e3", "e4"}}
    assert {key: world.owners[key] for key in unmoved} == unmoved


def test_a_late_executor_loses_its_shards_and_rejoins() -> None:
    world = running_world()
    world.executors["e1"].is_partitioned = True
    world.lose_cluster_state(back_after_s=1)
    world.run_until_settled(within_s=30)
    world.executors["e1"].is_partitioned = False
    world.run_for(seconds=5)
    # It rejoined as a second incarnation.
    assert (world.executors["e1"].incarnation_number, world.executors["e1"].close_cause) == (
        2,
        "expired",
    )


def test_a_leaving_executor_claims_its_shards_and_hands_them_off() -> None:
    world = running_world()
    before = [key for key, owner in world.owners.items() if owner == "e1"]
    world.executors["e1"].announce_leaving()
    world.executors["e1"].hangs_stopping = set(before[:1])
    world.lose_cluster_state()
    world.run_for(WINDOW_S - 0.5)
    assert [key for key, owner in world.owners.items() if owner == "e1"] == before
    world.run_for(seconds=2)
    # Only the shard whose stop hangs remains.
    assert [key for key, owner in world.owners.items() if owner == "e1"] == before[:1]


def test_a_new_leader_restarts_the_window_and_collects_claims_again() -> None:
    world = running_world()
    before = world.owners
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    world.run_for(WINDOW_S - 1)
    world.lose_leader()
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_for(WINDOW_S - 0.5)
    assert not any(world.owners.values())
    world.run_until_settled(within_s=3)
    assert world.owners == before


def test_a_leader_stall_extends_the_window() -> None:
    world = running_world()
    world.lose_cluster_state()
    world.run_for(WINDOW_S - 1)
    assert world.controller is not None
    world.controller.record_stall(3)
    # Step the controller in the next tick. The window had 1 s left, and now has 4 s.
    world.wake_at = world.now
    world.run_for(seconds=3)
    assert world.namespace.info.window is not None
    world.run_for(seconds=1.5)
    assert world.namespace.info.window is None


def test_shards_return_to_their_owners_although_commands_and_outcomes_get_lost() -> None:
    world = running_world()
    before = world.owners
    world.loss_rng = random.Random(1)
    world.lose_cluster_state(back_after_s=3 * LEASE_S)
    world.run_until(is_recovered, within_s=30)
    assert world.owners == before


def test_a_recovered_fleet_is_not_balanced_on_a_short_sample() -> None:
    """Balancing is on, but the new leader has seen the loads for too short a time to act."""
    loads = {str(number): 1.0 + 9.0 * (number < 4) for number in range(16)}
    world = World(
        executors=4,
        shards=16,
        policy=fast_balancing_policy(mode=BalancerMode.OFF),
        load_of=lambda key: loads[key],
    )
    world.run_until_settled(within_s=20)
    apply_ok(world.state, cmd.set_policy(fast_balancing_policy(mode=BalancerMode.ON)))
    before = world.owners
    world.lose_cluster_state()
    world.run_for(WINDOW_S + LEASE_S)
    assert world.namespace.info.window is None
    assert world.owners == before
    assert not world.leader_commands(commands.StartHandoffs)


def test_the_claim_window_and_initial_hold_overlap() -> None:
    """The initial hold waits 5 s for more executors. It does not add to the window's length."""
    world = World(
        executors=2, shards=4, policy=replace(NO_BALANCING, initial_hold_s=5.0), is_recovering=True
    )
    took_s = world.run_until(World.is_settled, within_s=20)
    assert took_s == pytest.approx(WINDOW_S, abs=0.5)
    assert world.max_steps_per_tick < 6  # no busy loop


# Heartbeats during the window.


def build_heartbeat(executor: str = "e1", **changes: object) -> Heartbeat:
    first = Heartbeat(
        executor=executor,
        incarnation=f"{executor}-1",
        sequence=1,
        joining=False,
        profile=executor_profile(executor),
        shards={},
        received_at=NOW,
        at_ms=AT_MS,
    )
    return replace(first, **changes)  # type: ignore[arg-type]


def shard_reports(**epochs: int) -> dict[str, ReportedShard]:
    """Reports by key: `s0=7` is shard "0" at epoch 7. The key "nowhere" names no shard."""
    return {
        key.removeprefix("s"): ReportedShard(epoch=epoch, load=None)
        for key, epoch in epochs.items()
    }


def recovering_state(shards: int = 3, *, kind: NamespaceKind = NamespaceKind.FIXED) -> ClusterState:
    state = state_without_executors(shards=shards, kind=kind, is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    apply_ok(state, cmd.join("e2"))
    return state


def new_soft_state(state: ClusterState) -> SoftState:
    return SoftState(namespace_of(state), NOW)


def uncommitted_keys(state: ClusterState, soft: SoftState, heartbeat: Heartbeat) -> list[str]:
    return [claim.key for claim in soft.claims.uncommitted(namespace_of(state), heartbeat)]


def adopt(state: ClusterState, soft: SoftState, heartbeat: Heartbeat) -> commands.Applied:
    """Commit the claims, as the leader does before it responds."""
    claims = tuple(soft.claims.uncommitted(namespace_of(state), heartbeat))
    command = replace(
        cmd.adopt_claims(heartbeat.executor, incarnation=heartbeat.incarnation), claims=claims
    )
    outcome = apply_ok(state, command)
    soft.record_claims(namespace_of(state), command, outcome, NOW)
    return outcome


def test_an_unknown_incarnation_joins_only_during_the_window_and_with_a_shard_list() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    assert (
        soft.validate_heartbeat(
            namespace_of(state), build_heartbeat("e9", shards=shard_reports(s0=7))
        )
        is RequiredAction.JOIN
    )
    assert (
        soft.validate_heartbeat(namespace_of(state), build_heartbeat("e9")) is RequiredAction.JOIN
    )
    without_shard_list = soft.validate_heartbeat(
        namespace_of(state), build_heartbeat("e9", shards=None)
    )
    assert isinstance(without_shard_list, commands.Refused)
    assert without_shard_list.cause == "expired"
    close_claim_window(state)
    late = soft.validate_heartbeat(
        namespace_of(state), build_heartbeat("e9", shards=shard_reports(s0=7))
    )
    assert isinstance(late, commands.Refused)
    assert late.cause == "expired"


def test_a_longer_previous_lease_is_committed_before_the_response() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    initial_window_s = window_s(state)
    assert (
        soft.validate_heartbeat(namespace_of(state), build_heartbeat(lease_s=initial_window_s))
        is None
    )
    # A process that is joining never had a lease, so its value is ignored.
    assert (
        soft.validate_heartbeat(namespace_of(state), build_heartbeat(joining=True, lease_s=60.0))
        is None
    )
    # A survivor's longer lease must be committed first, and extends the window.
    heartbeat = build_heartbeat(shards={}, lease_s=60.0)
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is RequiredAction.CLAIM
    apply_ok(state, replace(cmd.adopt_claims("e1"), lease_s=60.0))
    assert window_s(state) == 60.0
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is None
    # A shorter one does not shorten it again.
    apply_ok(state, replace(cmd.adopt_claims("e2"), lease_s=30.0))
    assert window_s(state) == 60.0
    assert window_ends_at(namespace_of(state), soft, NOW) == pytest.approx(NOW + 60.6)  # plus 1 %
    # After the window, reported leases no longer matter.
    close_claim_window(state)
    assert soft.validate_heartbeat(namespace_of(state), replace(heartbeat, lease_s=90.0)) is None


def window_s(state: ClusterState) -> float:
    window = namespace_of(state).info.window
    assert window is not None
    return window.lease_s


def test_a_join_claims_the_highest_reported_epoch() -> None:
    # A new process claims nothing.
    assert highest_claim(build_heartbeat(joining=True, shards=shard_reports(s0=7))) is None
    assert highest_claim(build_heartbeat(shards=None)) == 0
    assert highest_claim(build_heartbeat(shards=shard_reports(s0=7, s1=9), last_held={"2": 8})) == 9
    assert highest_claim(build_heartbeat(shards={}, last_held={"2": 8})) == 8


def test_a_heartbeat_is_acknowledged_only_after_its_claims_are_adopted() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    heartbeat = build_heartbeat(shards=shard_reports(s0=7, s1=8))
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is RequiredAction.CLAIM
    assert adopt(state, soft, heartbeat).count == 2
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is None
    assert soft.claims.totals[ClaimResult.ADOPTED] == 2


def test_a_rejected_claim_is_reported_once() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    adopt(state, soft, build_heartbeat("e2", shards=shard_reports(s0=9)))
    heartbeat = build_heartbeat(shards=shard_reports(s0=7, nowhere=7))
    assert uncommitted_keys(state, soft, heartbeat) == ["0", "nowhere"]
    assert adopt(state, soft, heartbeat).count == 0
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is None
    # "0" lost to the higher epoch of e2, and "nowhere" does not exist.
    assert (soft.claims.totals[ClaimResult.LOST], soft.claims.totals[ClaimResult.REFUSED]) == (1, 1)


def test_rejected_claims_are_not_renewed_during_the_window() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    adopt(state, soft, build_heartbeat("e2", shards=shard_reports(s0=9)))
    heartbeat = build_heartbeat(shards=shard_reports(s0=7, s1=7, nowhere=7))
    adopt(state, soft, heartbeat)
    assert rejected_claims(namespace_of(state), heartbeat) == ["0", "nowhere"]
    assert (
        rejected_claims(namespace_of(state), build_heartbeat("e2", shards=shard_reports(s0=9)))
        == []
    )
    close_claim_window(state)
    assert rejected_claims(namespace_of(state), heartbeat) == []


def test_a_heartbeat_is_acknowledged_although_its_rejected_claims_exceed_the_report_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(claims_module, "REJECTIONS_MAX", 1)
    state = recovering_state()
    soft = new_soft_state(state)
    heartbeat = build_heartbeat(shards=shard_reports(nowhere=7, elsewhere=7))
    adopt(state, soft, heartbeat)
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is None


def test_claims_beyond_the_shard_limit_do_not_block_others() -> None:
    state = recovering_state(shards=0, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.set_policy(Policy(max_shards=1)))
    soft = new_soft_state(state)
    heartbeat = build_heartbeat(shards=shard_reports(a=7, b=7))
    assert adopt(state, soft, heartbeat).count == 1
    assert soft.validate_heartbeat(namespace_of(state), heartbeat) is None
    assert list(namespace_of(state).shards) == ["a"]


def test_an_impossibly_high_epoch_is_refused_only_during_the_window() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    verdict = soft.validate_heartbeat(
        namespace_of(state), build_heartbeat(shards=shard_reports(s0=2**52))
    )
    assert isinstance(verdict, commands.Refused)
    assert verdict.reason is Reason.INVALID
    close_claim_window(state)
    assert (
        soft.validate_heartbeat(
            namespace_of(state), build_heartbeat(shards=shard_reports(s0=2**52))
        )
        is None
    )


def test_a_waiting_successor_claims_nothing_and_gets_a_response() -> None:
    """A successor is a restarted executor's new incarnation. It waits for the old one's lease."""
    state = recovering_state()
    soft = new_soft_state(state)
    adopt(state, soft, build_heartbeat(shards=shard_reports(s0=7)))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert (
        soft.validate_heartbeat(
            namespace_of(state), build_heartbeat(incarnation="e1-2", shards=shard_reports(s0=7))
        )
        is None
    )


# Last held shards.


def record_last_held(state: ClusterState, soft: SoftState, executor: str, **epochs: int) -> None:
    """Record a heartbeat with last held shards: `s0=7` is shard "0" at epoch 7."""
    keys = {key.removeprefix("s"): epoch for key, epoch in epochs.items()}
    assert soft.record_heartbeat(namespace_of(state), build_heartbeat(executor, last_held=keys))


def test_the_highest_last_held_epoch_counts() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", s0=7, s1=9)
    record_last_held(state, soft, "e2", s0=8, s1=8, s2=2**52)  # an impossible epoch is ignored
    waiting = soft.claims.waiting(namespace_of(state))
    assert waiting == {"e1": [Claim("1", 9)], "e2": [Claim("0", 8)]}


def test_last_held_claims_are_skipped_for_owned_shards_and_ineligible_executors() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", s0=7, s1=7)
    record_last_held(state, soft, "e2", s2=7)
    adopt(state, soft, build_heartbeat("e2", shards=shard_reports(s0=8)))
    apply_ok(state, cmd.announce_leaving("e2"))
    assert soft.claims.waiting(namespace_of(state)) == {"e1": [Claim("1", 7)]}
    apply_ok(state, cmd.evict("e1"))
    assert soft.claims.waiting(namespace_of(state)) == {}


def test_invalid_last_held_claims_are_not_stored() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    adopt(state, soft, build_heartbeat("e2", shards=shard_reports(s0=8)))
    record_last_held(state, soft, "e1", s0=7, nowhere=7)
    assert soft.claims.last_held == {}


def test_last_held_claims_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims_module, "SHARDS_MAX", 1)
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", s0=7, s1=7)
    assert list(soft.claims.last_held) == ["0"]


def test_the_window_closes_after_last_held_claims_are_applied() -> None:
    state = recovering_state()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    for name in ("e1", "e2"):
        assert soft.record_heartbeat(
            namespace_of(state), build_heartbeat(name, received_at=NOW + 5, last_held={"0": 7})
        )
    # Nothing happens before the window ends.
    assert controller.step(state, NOW + WINDOW_S - 0.1, AT_MS).commands == ()
    # Then the claims are proposed, repeatedly until their outcome is known.
    end = NOW + WINDOW_S + 0.01
    (command,) = controller.step(state, end, AT_MS).commands
    assert isinstance(command, commands.AdoptClaims)
    controller.record_outcome(command, None, state, end)  # the outcome is unknown
    assert controller.step(state, end, AT_MS).commands == (command,)
    controller.record_outcome(command, state.apply(command), state, end)
    # Only then does the window close.
    (last,) = controller.step(state, end, AT_MS).commands
    assert isinstance(last, commands.CloseWindow)
    controller.record_outcome(last, state.apply(last), state, end)
    # Both executors claimed the same epoch, and only one of them gets the shard.
    assert owners_by_key(state)["0"] == "e1"
    assert window_ends_at(namespace_of(state), soft, end) is None
    assert soft.claims.last_held == {}
    assert soft.balancer.tuning_from > end + LEASE_S  # balancing waits for fresh loads


def test_reopening_the_window_restarts_its_timer() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    assert window_ends_at(namespace_of(state), soft, NOW) is None
    # The leader first sees the new window at NOW + 50.
    reopened = state_without_executors(shards=1, is_recovering=True)
    assert window_ends_at(namespace_of(reopened), soft, NOW + 50) == pytest.approx(
        NOW + 50 + WINDOW_S
    )
    soft.claims.add_pause(2)  # a leader stall of 2 s extends the window
    assert window_ends_at(namespace_of(reopened), soft, NOW + 60) == pytest.approx(
        NOW + 52 + WINDOW_S
    )
    soft.claims.close()  # closing twice, or pausing while closed, must not raise
    soft.claims.add_pause(2)
    soft.claims.close()


def test_balance_status_shows_recovering() -> None:
    state = recovering_state()
    assert (
        balance_status(namespace_of(state), new_soft_state(state), NOW, AT_MS).skipped
        == "recovering"
    )


# Sizes.


def test_a_large_report_takes_commands_of_bounded_size() -> None:
    claims = [Claim(f"shard-{number:06}", 7) for number in range(5_000)]
    chunks = list(chunk_claims(claims))
    assert [claim for chunk in chunks for claim in chunk] == claims
    assert len(chunks) == 10  # 512 claims of 64 bytes fit in 32 KiB
    assert (
        # 4 bytes per character at most, and 16 per record.
        max(sum(4 * len(claim.key) + 16 for claim in chunk) for chunk in chunks) <= CLAIM_BYTES_MAX
    )
    assert list(chunk_claims([])) == []


def test_a_key_that_is_not_utf_8_has_an_error_and_a_non_ascii_key_has_none() -> None:
    assert key_error("\ud800") == "is not UTF-8"
    assert key_error("é") == ""


def test_only_a_registered_executor_can_claim_and_it_gets_a_higher_epoch() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    assert uncommitted_keys(state, soft, build_heartbeat("e9", shards=shard_reports(s0=7))) == []
    adopt(state, soft, build_heartbeat(shards=shard_reports(s0=7)))
    assert epoch_of(state, "0") > 7


@pytest.mark.parametrize("action", [None, cmd.cordon("e1")])
def test_a_shard_released_in_lost_log_entries_runs_again(
    action: commands.Command | None,
) -> None:
    world = World(executors=2, shards=6, policy=NO_BALANCING).run_until_settled()
    stale_state = ClusterState.from_image(world.state.image())
    key = next(iter(world.namespace.owned("e1")))
    world.apply_command(cmd.move_shard(key, target="e2"))
    world.run_until(lambda w: w.executors_running(key) == ["e2"], within_s=5)
    world.executors["e2"].crash(world.now)
    # The only surviving node knew nothing of the move.
    # In its state, e1 still owns the shard at an epoch that e1 has released and will never start
    # again, so the shard needs a new epoch. `_owners` is the world's record of the last owners.
    world.state, world._owners = stale_state, {}
    base = EPOCH_BASE + EPOCHS_PER_CLUSTER
    world.apply_command(
        commands.ForceNewCluster(cluster_id="c2", former_id="cluster", epoch_base=base, at_ms=0)
    )
    if action is not None:
        world.apply_command(action)
    world.elect_leader()
    world.run_for(1.5 * LEASE_S)
    assert world.executors_running(key) == ["e1"]
    assert world.namespace.shards[key].epoch >= base
    others = [other_key for other_key in world.namespace.owned("e1") if other_key != key]
    assert all(world.executors_running(other_key) == ["e1"] for other_key in others)
