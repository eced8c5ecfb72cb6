"""How heartbeats and command outcomes update the soft state, and what queries read from it."""

import gc
import random
from dataclasses import replace
from itertools import pairwise

import pytest

from coordinator.core import commands as c
from coordinator.core.commands import Reason
from coordinator.core.controller.balancing.planner_input import (
    STALE_AFTER_INTERVALS,
    build_planner_input,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.controller.deadlines import CLAIMS_MAX
from coordinator.core.controller.fleet import build_fleet
from coordinator.core.controller.placement import COMMAND_BYTES_MAX, PLANNED_MAX, first_chunk
from coordinator.core.model.policy import BalanceBy, BalancerMode, Policy
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import CloseCause, HandoffStart, NamespaceKind, Placement
from coordinator.core.planner import StopReason, run_to_completion
from coordinator.core.queries.status import (
    all_executor_stats,
    executor_stats,
    shard_stats,
)
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.failures.backoff import ExecutorBackoff
from coordinator.core.tracking.failures.start_failures import StartFailureTracker
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.loads.table import FREE_MAX
from coordinator.core.tracking.loads.tracker import ProcessSignals
from coordinator.core.tracking.soft_state import SAMPLE_MAX_S, SoftState
from tests.core.builders import (
    NS,
    applied,
    assign,
    balancer,
    close,
    create,
    declare,
    drain,
    empty,
    epoch,
    evict,
    fleet,
    join,
    leaving,
    move,
    overdue,
    owners,
    park,
    pin,
    profile,
    release,
    retire,
    set_policy,
    shard,
    space,
    start,
)
from tests.core.controller_world import Held, World, balance_status, quick, settled

NOW = 1000.0
AT_MS = 5_000


def begun(state: ClusterState) -> SoftState:
    return SoftState(space(state), NOW)


def beat(executor: str = "e1", sequence: int = 1, **changes: object) -> Heartbeat:
    first = Heartbeat(
        executor=executor,
        incarnation=f"{executor}-1",
        sequence=sequence,
        joining=False,
        profile=profile(executor),
        shards=None,
        received_at=NOW,
        at_ms=AT_MS,
    )
    return replace(first, **changes)  # type: ignore[arg-type]


def forced(state: ClusterState) -> ClusterState:
    """Open a claim window over existing assignments, as a forced recovery does."""
    force = c.ForceNewCluster(cluster_id="c2", former_id="cluster", epoch_base=1 << 40, at_ms=AT_MS)
    applied(state, force)
    return state


def report(**loads: float | None) -> dict[str, Held]:
    return {key.removeprefix("s"): Held(1, load) for key, load in loads.items()}


# -- judging heartbeats ------------------------------------------------------------------------


def test_a_claim_window_requires_a_shard_list() -> None:
    state = forced(fleet(1, 1))
    soft = begun(state)
    unsaid = soft.validate_heartbeat(space(state), beat())
    assert isinstance(unsaid, c.Refused)
    assert unsaid.reason is Reason.RECOVERING
    ack = beat(shards={"0": Held(epoch(state), None)})
    assert soft.validate_heartbeat(space(state), ack) is None
    assert soft.record_heartbeat(space(state), ack)
    assert soft.validate_heartbeat(space(state), beat(sequence=2)) is None
    assert begun(fleet(1, 1)).validate_heartbeat(space(fleet(1, 1)), beat()) is None


def test_a_joining_process_needs_no_shard_list() -> None:
    state = forced(fleet(1, 0))
    soft = begun(state)
    first = beat(joining=True)
    assert soft.validate_heartbeat(space(state), first) is None
    assert soft.record_heartbeat(space(state), first)
    assert soft.validate_heartbeat(space(state), beat(sequence=2)) is None


def test_a_registered_incarnation_is_accepted() -> None:
    state = fleet(1, 0)
    assert begun(state).validate_heartbeat(space(state), beat()) is None


def test_an_unknown_incarnation_must_send_joining() -> None:
    state = fleet(1, 0)
    soft = begun(state)
    assert (
        soft.validate_heartbeat(space(state), beat(incarnation="e1-2", joining=True))
        is RequiredAction.JOIN
    )
    assert soft.validate_heartbeat(space(state), beat("e9", joining=True)) is RequiredAction.JOIN
    unknown = soft.validate_heartbeat(space(state), beat("e9"))
    assert 'send "joining": true in the first heartbeat' in unknown.detail
    assert isinstance(unknown, c.Refused)
    assert (unknown.reason, unknown.cause) == (Reason.INCARNATION_CLOSED, "expired")


def test_a_profile_change_is_committed_before_the_response() -> None:
    state = fleet(1, 0)
    verdict = begun(state).validate_heartbeat(space(state), beat(profile=profile("e1", zone="b")))
    assert verdict is RequiredAction.UPDATE


def test_a_closed_incarnation_is_refused_with_its_cause() -> None:
    state = fleet(2, 0)
    applied(state, evict("e1"))
    soft = begun(state)
    for closed in ({("e1", "e1-1"): CloseCause.EVICTED}, {}):
        space(state).closed = dict(closed)
        verdict = soft.validate_heartbeat(space(state), beat(joining=True))
        assert isinstance(verdict, c.Refused)
        assert verdict.cause == "evicted"


def test_while_an_incarnation_is_being_closed_its_heartbeats_wait_and_renew_nothing() -> None:
    state = fleet(1, 0)
    soft = begun(state)
    soft.leases.close("e1", "e1-1")
    assert soft.validate_heartbeat(space(state), beat()) is RequiredAction.WAIT
    assert not soft.record_heartbeat(space(state), beat(received_at=NOW + 5))
    assert soft.leases.deadline("e1", "e1-1") == pytest.approx(NOW + 10.1)


def test_an_older_sequence_is_stale_and_a_repeat_is_not() -> None:
    state = fleet(1, 0)
    soft = begun(state)
    assert soft.record_heartbeat(space(state), beat(sequence=5))
    stale = soft.validate_heartbeat(space(state), beat(sequence=4))
    assert isinstance(stale, c.Refused)
    assert stale.reason is Reason.STALE_SEQUENCE
    assert soft.validate_heartbeat(space(state), beat(sequence=5)) is None


# -- taking in loads ---------------------------------------------------------------------------


def test_loads_of_a_repeated_heartbeat_count_once() -> None:
    state = fleet(1, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(sequence=1, shards=report(s0=2.0, s1=None)))
    soft.record_heartbeat(
        space(state), beat(sequence=1, shards=report(s0=9.0), received_at=NOW + 1)
    )
    assert soft.loads.smoothed("0") == pytest.approx(2.0)
    assert soft.loads.smoothed("1") is None


def test_a_shard_dropped_from_the_report_counts_as_zero() -> None:
    state = fleet(1, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(sequence=1, shards=report(s0=2.0, s1=2.0)))
    soft.record_heartbeat(
        space(state), beat(sequence=2, shards=report(s0=2.0), received_at=NOW + 2)
    )
    assert soft.loads.smoothed("0") == pytest.approx(2.0)
    assert (soft.loads.smoothed("1") or 0) < 2.0


def test_a_releasing_shard_keeps_its_load() -> None:
    state = fleet(2, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(sequence=1, shards=report(s0=2.0)))
    start(state, "0", "e2")
    soft.record_heartbeat(space(state), beat(sequence=2, shards={}, received_at=NOW + 2))
    assert soft.loads.smoothed("0") == pytest.approx(2.0)


def test_a_newly_assigned_shard_missing_from_the_report_is_unmeasured() -> None:
    state = fleet(1, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(sequence=1, shards=report(s0=2.0)))
    assert soft.loads.smoothed("1") is None


def test_a_load_reported_for_someone_elses_shard_is_ignored() -> None:
    state = fleet(2, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat("e1", shards=report(s0=1.0, s1=99.0)))
    assert soft.loads.smoothed("1") is None


def test_an_unchanged_report_of_a_moved_shard_is_a_stray() -> None:
    state = fleet(2, 2)
    soft = begun(state)
    moved = min(space(state).owned("e1"))
    same = {key: Held(1, 1.0) for key in space(state).owned("e1")}
    for number in range(3):
        soft.record_heartbeat(
            space(state), beat("e1", number, shards=same, received_at=NOW + number)
        )
    assert soft.reports.steady == {"e1": space(state).assignments_revision("e1")}
    start(state, moved, "e2")
    release(state, moved)
    assert moved not in space(state).owned("e1")
    before = soft.loads.entries([moved])
    soft.record_heartbeat(space(state), beat("e1", 4, shards=same, received_at=NOW + 4))
    assert soft.loads.entries([moved]) == before
    assert len(soft.strays) == 1
    soft.record_heartbeat(space(state), beat("e1", 5, shards=same, received_at=NOW + 5))
    assert soft.loads.entries([moved]) == before


def test_saturation_signals_are_kept_until_the_executor_is_gone() -> None:
    state = fleet(1, 1)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(process=ProcessSignals(backlog=3)))
    assert soft.loads.process("e1") == ProcessSignals(backlog=3)
    soft.forget_executor("e1", "e1-1")
    assert soft.loads.process("e1") is None


def test_an_executor_with_another_incarnation_alive_is_not_forgotten() -> None:
    state = fleet(1, 1)
    soft = begun(state)
    applied(state, join("e1", "e1-2"))
    soft.record_heartbeat(space(state), beat(incarnation="e1-2", process=ProcessSignals(backlog=3)))
    soft.forget_executor("e1", "e1-1")
    assert soft.loads.process("e1") is not None


def test_a_join_resets_reports_and_restarts_the_initial_hold() -> None:
    state = fleet(1, 1)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(shards=report(s0=1.0)))
    soft.reports.reset("e1")
    assert "e1" not in soft.reports.keys


def test_the_collector_does_not_track_reported_keys() -> None:
    state = fleet(1, 3)
    soft = begun(state)
    for sequence in (1, 2):
        shards = report(s0=1.0, s1=1.0, s2=1.0)
        soft.record_heartbeat(
            space(state), beat("e1", sequence, shards=shards, received_at=NOW + sequence)
        )
    gc.collect()
    sheet = soft.loads.last_report("e1")
    assert sheet is not None
    assert len(sheet.keys) == len(soft.reports.keys["e1"]) == 3
    assert not gc.is_tracked(sheet.keys)
    assert not gc.is_tracked(soft.reports.keys["e1"])


def test_loads_of_retired_shards_are_forgotten_with_the_next_pass() -> None:
    world = settled(World(1, 4, policy=quick(), kind=NamespaceKind.OPEN))
    world.run(15)
    assert world.controller is not None
    soft = world.controller.soft_state(world.space, world.now)
    assert len(soft.loads) == 4
    for key in ("0", "1"):
        world.order(retire(key))
    world.run(5)
    assert sorted(soft.loads.means()) == ["2", "3"]


# -- the lease of each kind --------------------------------------------------------------------


def test_a_new_leader_grants_leases_to_superseded_incarnations_too() -> None:
    state = fleet(1, 1)
    applied(state, join("e1", "e1-2"))
    soft = begun(state)
    assert soft.leases.deadline("e1", "e1-1") == soft.leases.deadline("e1", "e1-2")


def test_an_unseen_superseded_incarnation_expires() -> None:
    state = fleet(1, 0)
    applied(state, create(NamespaceKind.FIXED, 1, name="x"))
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    applied(state, join("e2"))
    applied(state, declare("a"))
    applied(state, move("a", "e2"))
    applied(state, join("e2", "e2-2"))
    assert controller.step(state, NOW, AT_MS).commands == ()
    assert soft.leases.deadline("e2", "e2-1") is not None
    later = controller.step(state, NOW + 11, AT_MS).commands
    over = c.InheritShards(
        namespace=NS, executor="e2", predecessor="e2-1", at_ms=AT_MS, is_crash=True
    )
    assert over in later


def test_an_unseen_incarnation_gets_the_longest_possible_lease() -> None:
    state = fleet(1, 1)
    applied(state, set_policy(Policy(lease_ttl_s=2)))
    controller = Controller(state, NOW)
    applied(state, join("e2"))
    controller.step(state, NOW, AT_MS)
    deadlines = controller.soft_state(space(state), NOW).leases
    assert deadlines.deadline("e1", "e1-1") == pytest.approx(NOW + 10.1)
    assert deadlines.deadline("e2", "e2-1") == pytest.approx(NOW + 10.1)


def test_an_overdue_shard_waits_for_the_longest_possible_lease() -> None:
    state = fleet(2, 2, policy=balancer(mode=BalancerMode.OFF))
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    start(state, "0", "e2")
    overdue(state)
    controller.step(state, NOW, AT_MS)
    applied(state, set_policy(replace(space(state).info.policy, lease_ttl_s=2)))
    soft.leases.begin_term([("e1", "e1-1"), ("e2", "e2-1")], 100, NOW)
    assert controller.step(state, NOW + 10, AT_MS).commands == ()
    (command,) = controller.step(state, NOW + 10.1, AT_MS).commands
    assert isinstance(command, c.FinishOverdue)


def test_a_successor_that_fell_silent_is_not_closed_before_its_predecessor_is_over() -> None:
    state = fleet(1, 1, policy=balancer(mode=BalancerMode.OFF))
    applied(state, join("e1", "e1-2"))
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    soft.leases.renew("e1", "e1-1", 10, NOW + 5)
    step = controller.step(state, NOW + 11, AT_MS)
    assert step.commands == ()
    assert step.wake_at > NOW + 11
    kinds = []
    for _ in range(2):
        (command,) = controller.step(state, NOW + 16, AT_MS).commands
        kinds.append(type(command))
        controller.record_outcome(command, state.apply(command), state, NOW + 16)
    assert kinds == [c.InheritShards, c.CloseIncarnation]


# -- what became of commands -------------------------------------------------------------------


def expire_e1(state: ClusterState) -> tuple[Controller, SoftState, c.CloseIncarnation]:
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    soft.record_heartbeat(space(state), beat("e2", received_at=NOW + 10))
    (command,) = controller.step(state, NOW + 10.2, AT_MS).commands
    assert isinstance(command, c.CloseIncarnation)
    return controller, soft, command


def test_an_expiry_of_unknown_outcome_stays_in_force_and_is_proposed_again() -> None:
    state = fleet(2, 2)
    controller, soft, command = expire_e1(state)
    controller.record_outcome(command, None, state, NOW + 10.2)
    assert soft.validate_heartbeat(space(state), beat("e1", sequence=2)) is RequiredAction.WAIT
    assert controller.step(state, NOW + 10.3, AT_MS).commands == (command,)
    applied(state, command)
    assert controller.step(state, NOW + 10.4, AT_MS).commands == ()
    assert soft.leases.deadline("e1", "e1-1") is None


def test_an_expiry_that_was_refused_lets_its_incarnation_renew_again() -> None:
    state = fleet(2, 2)
    controller, soft, command = expire_e1(state)
    controller.record_outcome(command, c.Refused(Reason.CONFLICT, "no"), state, NOW + 10.2)
    assert soft.validate_heartbeat(space(state), beat("e1", sequence=2)) is None
    assert soft.stats.expirations_total == 0


def test_an_expiry_that_was_applied_is_counted_and_its_lease_forgotten() -> None:
    state = fleet(2, 2)
    controller, soft, command = expire_e1(state)
    controller.record_outcome(command, state.apply(command), state, NOW + 10.2)
    assert soft.stats.expirations_total == 1
    assert soft.leases.deadline("e1", "e1-1") is None
    soft.balancer.next_pass_at = NOW + 100
    assert controller.step(state, NOW + 10.3, AT_MS).wake_at > NOW + 10.3


def test_an_executor_that_leaves_or_is_evicted_is_no_expiry() -> None:
    state = fleet(3, 3)
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    for executor, cause in (("e1", CloseCause.LEFT), ("e2", CloseCause.EVICTED)):
        command = close(executor, cause=cause)
        controller.record_outcome(command, state.apply(command), state, NOW + 1.0)
        assert executor not in space(state).executors
    assert soft.stats.expirations_total == 0


def test_an_inheritance_of_unknown_outcome_is_proposed_again_only_if_it_did_not_happen() -> None:
    state = fleet(1, 1)
    applied(state, join("e1", "e1-2"))
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    soft.record_heartbeat(space(state), beat(incarnation="e1-2", received_at=NOW + 9))
    (command,) = controller.step(state, NOW + 11, AT_MS).commands
    controller.record_outcome(command, None, state, NOW + 11)
    assert controller.step(state, NOW + 11, AT_MS).commands == (command,)
    applied(state, command)
    assert controller.step(state, NOW + 11, AT_MS).commands == ()
    assert soft.leases.deadline("e1", "e1-1") is None


def test_moves_are_counted_by_cause_and_only_balance_moves_cool_down() -> None:
    state = fleet(2, 4)
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    moves = (
        HandoffStart("0", epoch(state, "0"), "e2", Cause.BALANCE),
        HandoffStart("2", epoch(state, "2"), "e2", Cause.DRAIN),
    )
    command = c.StartHandoffs(namespace=NS, moves=moves)
    controller.record_outcome(command, None, state, NOW)
    assert soft.stats.moves_total == {}
    controller.record_outcome(command, state.apply(command), state, NOW)
    assert soft.stats.moves_total == {Cause.BALANCE: 1, Cause.DRAIN: 1}
    assert list(soft.balancer.cooldown_until) == ["0"]
    assert soft.balancer.budget.spent == 1
    soft.balancer.expire_cooldowns(NOW + 10_000)
    assert soft.balancer.cooldown_until == {}


def test_a_manual_move_starts_a_cooldown() -> None:
    state = fleet(2, 4)
    soft = Controller(state, NOW).soft_state(space(state), NOW)
    start(state, "0", "e2", Cause.OPERATOR)
    start(state, "2", "e2", Cause.DRAIN)
    soft.track_handoffs(space(state), NOW)
    cooldown_s = space(state).info.policy.balancer.effective_cooldown_s
    assert soft.balancer.cooldown_until == {"0": NOW + cooldown_s}
    soft.track_handoffs(space(state), NOW + 1.0)
    assert soft.balancer.cooldown_until == {"0": NOW + cooldown_s}, (
        "since it began, not as long as it lasts"
    )


def test_outcomes_of_unrelated_commands_are_ignored() -> None:
    state = fleet(1, 0)
    controller = Controller(state, NOW)
    gone = c.StartHandoffs(namespace="gone", moves=())
    for command in (gone, c.Bootstrap(cluster_id="x", epoch_base=1), declare("a")):
        controller.record_outcome(command, c.Applied(), state, NOW)
    controller.record_outcome(
        c.InheritShards(namespace=NS, executor="e1", predecessor="x", at_ms=0), None, state, NOW
    )
    assert controller.soft_state(space(state), NOW).stats.moves_total == {}


# -- namespaces that come and go ---------------------------------------------------------------


def test_a_policy_change_reaches_smoothing_and_budget() -> None:
    state = fleet(1, 1)
    controller = Controller(state, NOW)
    applied(state, set_policy(balancer(smoothing_horizon_s=7.0, move_budget_ratio=0.5)))
    controller.step(state, NOW, AT_MS)
    soft = controller.soft_state(space(state), NOW)
    assert (soft.loads.horizon_s, soft.balancer.budget.ratio) == (7.0, 0.5)


def test_a_recreated_namespace_gets_a_new_soft_state() -> None:
    state = fleet(1, 1)
    controller = Controller(state, NOW)
    before = controller.soft_state(space(state), NOW)
    applied(state, c.DeleteNamespace(namespace=NS, force=True))
    applied(state, create())
    assert controller.soft_state(space(state), NOW + 1) is not before


def test_a_deleted_namespace_is_forgotten() -> None:
    state = fleet(1, 1)
    controller = Controller(state, NOW)
    applied(state, c.DeleteNamespace(namespace=NS, force=True))
    step = controller.step(state, NOW, AT_MS)
    assert (step.commands, step.wake_at) == ((), NOW + 1.0)


# -- deadlines and sizes -----------------------------------------------------------------------


def test_late_stops_are_marked_in_commands_of_bounded_size() -> None:
    state = fleet(2, 2 * CLAIMS_MAX + 20, policy=Policy(lease_ttl_s=100, heartbeat_interval_s=20))
    controller = Controller(state, NOW)
    moves = tuple(
        HandoffStart(key, epoch(state, key), "e2", Cause.OPERATOR)
        for key in space(state).owned("e1")
    )
    applied(state, c.StartHandoffs(namespace=NS, moves=moves))
    controller.step(state, NOW, AT_MS)
    sizes = []
    for _ in range(2):
        (command,) = controller.step(state, NOW + 31, AT_MS).commands
        assert isinstance(command, c.MarkOverdue)
        sizes.append(len(command.claims))
        applied(state, command)
    assert sizes == [CLAIMS_MAX, 10]


def test_the_next_wake_is_the_next_deadline_of_a_handoff() -> None:
    state = fleet(2, 2, policy=balancer(mode=BalancerMode.OFF, interval_s=100.0))
    controller = Controller(state, NOW)
    start(state, "0", "e2")
    controller.step(state, NOW, AT_MS)
    soft = controller.soft_state(space(state), NOW)
    soft.leases.begin_term([("e1", "e1-1"), ("e2", "e2-1")], 100, NOW)
    soft.balancer.next_pass_at = NOW + 100
    assert controller.step(state, NOW + 29.5, AT_MS).wake_at == NOW + 30
    overdue(state)
    controller.step(state, NOW + 30, AT_MS)
    assert controller.step(state, NOW + 39.7, AT_MS).wake_at == pytest.approx(NOW + 40.1)
    release(state)
    assert controller.step(state, NOW + 39.8, AT_MS).wake_at == pytest.approx(NOW + 40.05)
    soft.starts.confirm(beat("e2"))
    assert controller.step(state, NOW + 39.8, AT_MS).wake_at == pytest.approx(NOW + 40.8)
    assert (soft.handoffs.open, soft.handoffs.overdue) == ({}, {})


def test_placements_are_cut_to_what_one_command_may_carry() -> None:
    many = [Placement("k" * 256, "e" * 128)] * 1000
    kept = first_chunk(many)
    assert 0 < len(kept) < len(many)
    assert len(kept) * (256 + 128) < COMMAND_BYTES_MAX
    assert first_chunk(many[:3]) == many[:3]


def test_vacant_shards_beyond_one_command_follow_in_further_ones() -> None:
    state = empty(policy=Policy(initial_hold_s=0))
    applied(state, join("e1"))
    keys = tuple("k" * 250 + str(number) for number in range(PLANNED_MAX))
    applied(state, declare(*keys))
    step = Controller(state, NOW).step(state, NOW, AT_MS)
    assert len(step.commands) > 1
    for command in step.commands:
        applied(state, command)
    assert not space(state).placeable


# -- losses ------------------------------------------------------------------------------------


def test_the_shards_of_a_lost_executor_go_to_pins_first_and_to_the_least_loaded_after() -> None:
    state = fleet(3, 0, kind=NamespaceKind.OPEN)
    applied(state, declare("heavy", "light", "mine", "gone", "leads"))
    assign(state, *((key, "e1") for key in ("heavy", "light", "mine", "gone", "leads")))
    applied(state, pin("mine", "e3"))
    applied(state, park("gone"))
    start(state, "leads", "e2")
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    loads = {"heavy": Held(1, 9.0), "light": Held(1, 1.0), "mine": Held(1, 1.0)}
    soft.record_heartbeat(space(state), beat("e1", shards={**loads, "leads": Held(1, 1.0)}))
    for executor in ("e2", "e3"):
        soft.record_heartbeat(space(state), beat(executor, received_at=NOW + 10))
    (command,) = controller.step(state, NOW + 10.2, AT_MS).commands
    assert isinstance(command, c.CloseIncarnation)
    assert {one.key for one in command.placements} == {"heavy", "light", "mine"}
    applied(state, command)
    assert owners(state) == {
        "heavy": "e2",
        "light": "e3",
        "mine": "e3",
        "gone": None,
        "leads": "e2",
    }


# -- facts -------------------------------------------------------------------------------------


def test_executor_stats_count_moving_load_at_its_target() -> None:
    state = fleet(2, 4)
    soft = begun(state)
    for executor in ("e1", "e2"):
        mine = {key: Held(1, 1.0) for key in space(state).owned(executor)}
        soft.record_heartbeat(space(state), beat(executor, shards=mine))
    start(state, "0", "e2")
    status = all_executor_stats(space(state), soft, NOW + 3)
    for name, known in status.items():
        assert executor_stats(space(state), soft, name, NOW + 3) == known
    assert (status["e1"].shard_count, status["e2"].incoming_count) == (2, 1)
    assert (status["e1"].load, status["e2"].load) == pytest.approx((1.0, 3.0))
    assert status["e1"].heartbeat_age_s == 3.0
    assert status["e1"].process is None


def test_shard_stats_show_load_and_cooldown() -> None:
    state = fleet(1, 2)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat(shards=report(s0=2.0)))
    soft.balancer.start_cooldown("0", 30, NOW)
    measured, unmeasured = (shard_stats(soft, key, NOW + 10) for key in ("0", "1"))
    assert measured.load == pytest.approx(2.0)
    assert measured.measured_s == pytest.approx(2.0)
    assert measured.cooldown_left_s == 20.0
    assert (unmeasured.load, unmeasured.measured_s, unmeasured.cooldown_left_s) == (None, 0.0, 0.0)


def test_balance_status_excludes_unavailable_capacity() -> None:
    state = fleet(3, 6)
    soft = begun(state)
    for executor in ("e1", "e2", "e3"):
        mine = {key: Held(1, 1.0 + int(key)) for key in space(state).owned(executor)}
        soft.record_heartbeat(space(state), beat(executor, shards=mine))
    whole = balance_status(space(state), soft, NOW, AT_MS)
    assert whole.figures.total == pytest.approx(21.0)
    assert (whole.figures.hottest, whole.figures.coldest) == ("e3", "e1")
    assert set(whole.capacities) == {"e1", "e2", "e3"}
    assert (whole.unmeasured, whole.in_flight, whole.skipped) == (0, 0, "listening")
    applied(state, drain("e1"))
    drained = balance_status(space(state), soft, NOW, AT_MS)
    assert drained.hashed is not None
    assert drained.hashed.modulo.total == drained.hashed.ring.total == pytest.approx(21.0)
    assert drained.bound.level == pytest.approx(10.5)
    assert set(drained.loads) == {"e1", "e2", "e3"}
    applied(state, close("e1"))
    assert set(balance_status(space(state), soft, NOW, AT_MS).loads) == {"e2", "e3"}


def test_balance_status_reports_stale_loads() -> None:
    state = fleet(3, 6, policy=balancer(by=BalanceBy.LOAD))
    soft = begun(state)
    assert balance_status(space(state), soft, NOW, AT_MS).is_stale
    for executor in ("e1", "e2", "e3"):
        mine = {key: Held(1, 1.0) for key in space(state).owned(executor)}
        soft.record_heartbeat(space(state), beat(executor, shards=mine))
    assert not balance_status(space(state), soft, NOW, AT_MS).is_stale


def test_an_executor_removed_during_collection_is_omitted() -> None:
    state = fleet(3, 6)
    soft = begun(state)
    taking = build_planner_input(space(state), soft, NOW)
    next(taking)
    applied(state, close("e3"))
    assert {executor.name for executor in run_to_completion(taking).executors} == {"e1", "e2"}


def test_a_query_does_not_hash_a_large_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coordinator.core.queries.status.HASHED_MAX", 5)
    state = fleet(3, 6)
    assert balance_status(space(state), begun(state), NOW, AT_MS).hashed is None


# -- why no voluntary move is made -------------------------------------------------------------


def skipped(state: ClusterState, soft: SoftState, now: float = NOW, at_ms: int = AT_MS) -> str:
    return balance_status(space(state), soft, now, at_ms).skipped


def test_no_voluntary_move_is_made_while_off_paused_or_without_executors() -> None:
    assert skipped(empty(1), begun(empty(1))) == "no_executors"
    state = fleet(1, 1)
    soft = begun(state)
    applied(state, c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0, until_ms=AT_MS + 1))
    assert skipped(state, soft) == "paused"
    assert skipped(state, soft, at_ms=AT_MS + 1) == ""
    applied(state, c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    assert skipped(state, soft, at_ms=10**15) == "paused"
    applied(state, set_policy(balancer(mode=BalancerMode.OFF)))
    assert skipped(state, soft) == "off"


def test_no_voluntary_move_is_made_on_stale_loads_or_beside_a_silent_executor() -> None:
    state = fleet(1, 1, policy=balancer(by=BalanceBy.LOAD))
    soft = begun(state)
    soft.balancer.tuning_from = NOW
    assert skipped(state, soft) == "stale_data"
    soft.record_heartbeat(space(state), beat(shards=report(s0=1.0)))
    assert skipped(state, soft) == ""
    old = NOW + STALE_AFTER_INTERVALS * 2.0 + 0.1
    soft.record_heartbeat(space(state), beat(sequence=2, received_at=old))
    assert skipped(state, soft, old) == "stale_data"
    assert skipped(state, soft, old + 5.1) == "suspect_executor"


def test_a_pass_that_was_skipped_or_made_is_remembered_with_its_reason() -> None:
    world = settled(World(2, 8, policy=quick()))
    assert world.controller is not None
    soft = world.controller.soft_state(world.space, world.now)
    world.order(c.PauseBalancer(namespace=NS, reason="", by="", at_ms=0))
    world.run(15)
    assert soft.balancer.last_pass is not None
    assert (soft.balancer.last_pass.skipped, soft.balancer.last_pass.plan) == ("paused", None)
    world.order(c.ResumeBalancer(namespace=NS))
    world.run(5)
    assert soft.balancer.last_pass.plan is not None
    assert soft.balancer.last_pass.plan.stop is StopReason.LEVEL


@pytest.mark.parametrize(("horizon_s", "listens_s"), [(24.0, 12.0), (86_400.0, SAMPLE_MAX_S)])
def test_a_new_leader_waits_half_a_horizon_before_fine_tuning(
    horizon_s: float, listens_s: float
) -> None:
    policy = balancer(smoothing_horizon_s=horizon_s)
    taken_over = begun(fleet(2, 8, policy=policy))
    assert taken_over.balancer.tuning_from == NOW + policy.lease_ttl_s + listens_s
    nothing_owned = begun(fleet(2, 8, policy=policy, are_placed=False))
    assert (
        nothing_owned.balancer.tuning_from
        == taken_over.balancer.next_pass_at
        == NOW + policy.lease_ttl_s
    )


@pytest.mark.parametrize("hold", ["pinned", "cooling", "unmeasured", "parked", "moving"])
def test_a_shard_that_is_held_is_not_moved_for_balance_and_others_are(hold: str) -> None:
    # One shard of sixty may be unmeasured without the loads as a whole being stale.
    state = fleet(2, 60, policy=balancer(move_budget_ratio=1.0))
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    for executor, load in (("e1", 3.0), ("e2", 1.0)):
        mine = {key: Held(1, load) for key in space(state).owned(executor)}
        if hold == "unmeasured":
            mine.pop("0", None)
        soft.record_heartbeat(space(state), beat(executor, shards=mine))
    match hold:
        case "pinned":
            applied(state, pin("0", "e1"))
        case "cooling":
            soft.balancer.start_cooldown("0", 100, NOW)
        case "parked":
            applied(state, park("0"))
        case "moving":
            start(state, "0", "e2", Cause.OPERATOR)
    soft.balancer.next_pass_at = soft.balancer.tuning_from = NOW
    commands = controller.step(state, NOW, AT_MS).commands
    moves = [m.key for one in commands if isinstance(one, c.StartHandoffs) for m in one.moves]
    assert moves
    assert "0" not in moves


# -- failed starts -----------------------------------------------------------------------------


def failed(key: str = "0", where: str = "e1", number: int = 1) -> Shard:
    return Shard(key=key, epoch=number, cause=Cause.FAILED, previous=where)


def test_each_failed_start_counts_once_however_often_it_is_seen() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    for _ in range(3):
        tracker.record_failure(failed(), ["e1", "e2"], NOW)
        assert tracker.ready([failed()], NOW) == [failed()]
    assert tracker.bans("0", ["e1", "e2"]) == {"e1"}
    assert tracker.next_retry(NOW) is None


def test_failing_on_every_executor_starts_a_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed(), ["e1", "e2"], NOW)
    second = failed(where="e2", number=2)
    tracker.record_failure(second, ["e1", "e2"], NOW)
    assert tracker.ready([second], NOW) == []
    assert tracker.next_retry(NOW) == NOW + 5
    assert tracker.ready([second], NOW + 5) == [second]
    assert tracker.bans("0", ["e1", "e2"]) == frozenset()


def test_bans_that_would_leave_a_shard_nowhere_to_go_are_lifted() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed(), ["e1", "e2"], NOW)
    assert tracker.bans("0", ["e1"]) == frozenset()
    assert tracker.bans("other", ["e1"]) == frozenset()


def test_a_shard_is_at_fault_only_if_another_started_between_its_failures() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    tracker.record_failure(failed(number=2), ["e1"], NOW)
    tracker.record_running("e1", {"earlier": 1})
    tracker.record_failure(failed(number=3), ["e1"], NOW)
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (1, False)
    tracker.record_running("e1", {"later": 4})
    assert (tracker.unexplained(), tracker.is_at_fault("0")) == (0, False)
    tracker.record_failure(failed(number=5), ["e1"], NOW)
    assert tracker.is_at_fault("0")


def test_shards_that_did_not_fail_have_no_retry_delay() -> None:
    tracker = StartFailureTracker(ExecutorBackoff())
    vacant = [Shard(key="0"), Shard(key="1", cause=Cause.FAILED)]
    assert tracker.ready(vacant, NOW) == vacant
    assert len(tracker) == 0


# -- owed moves --------------------------------------------------------------------------------


def test_a_leaving_executors_pinned_shards_leave_too() -> None:
    state = fleet(2, 2)
    applied(state, pin("0", "e1"))
    applied(state, leaving("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, c.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e2", Cause.LEAVING)]


def test_a_pinned_shard_of_a_drained_executor_is_handed_over_once_and_to_its_pin() -> None:
    state = fleet(3, 3)
    applied(state, pin("0", "e3"))
    applied(state, drain("e1"))
    (command,) = Controller(state, NOW).step(state, NOW, AT_MS).commands
    assert isinstance(command, c.StartHandoffs)
    assert [(m.key, m.target, m.cause) for m in command.moves] == [("0", "e3", Cause.DRAIN)]


def test_a_limit_lowered_below_what_is_in_flight_opens_no_further_handoffs() -> None:
    state = fleet(2, 24, policy=Policy(drain_in_flight=4))
    applied(state, drain("e1"))
    controller = Controller(state, NOW)
    (command,) = controller.step(state, NOW, AT_MS).commands
    applied(state, command)
    assert len(space(state).in_flight) == 4
    applied(state, set_policy(Policy(drain_in_flight=1)))
    assert controller.step(state, NOW, AT_MS).commands == ()


def test_a_silent_executor_is_neither_given_shards_nor_relieved() -> None:
    state = fleet(2, 4)
    soft = begun(state)
    soft.record_heartbeat(space(state), beat("e2", received_at=NOW + 6))
    executors = {
        executor.name: executor for executor in build_fleet(space(state), soft, NOW + 6).executors
    }
    assert (executors["e1"].is_open, executors["e1"].is_source) == (False, False)
    assert (executors["e2"].is_open, executors["e2"].is_source) == (True, True)


def test_waiting_and_evicted_executors_start_no_handoffs() -> None:
    state = fleet(3, 3)
    applied(state, join("e1", "e1-2"))
    applied(state, evict("e2"))
    for executor in ("e1", "e2"):
        applied(state, drain(executor))
    assert Controller(state, NOW).step(state, NOW, AT_MS).commands == ()
    assert shard(state, "0").executor == "e1"


def test_soft_state_is_freed_in_slices() -> None:
    shards = 2 * FREE_MAX
    state = fleet(1, shards)
    controller = Controller(state, NOW)
    soft = controller.soft_state(space(state), NOW)
    loads = {f"s{number}": 1.0 for number in range(shards)}
    soft.record_heartbeat(space(state), beat(shards=report(**loads)))
    assert len(soft.loads) == shards
    left = [len(soft.loads) for _ in controller.free()]
    assert len(soft.loads) == len(soft.reports.keys) == 0
    assert max(before - after for before, after in pairwise([shards, *left])) == FREE_MAX
    assert not [*controller.free()]


def test_reported_keys_are_stored_once() -> None:
    state = fleet(1, 1)
    soft = begun(state)
    (own,) = space(state).owned("e1")
    response = "".join([*own])
    assert response is not own
    soft.record_heartbeat(space(state), beat(shards=report(**{response: 1.0})))
    sheet = soft.loads.last_report("e1")
    assert sheet is not None
    assert sheet.keys[0] is own
    assert soft.reports.keys["e1"] is sheet.keys


@pytest.mark.parametrize("seed", range(20))
def test_the_fast_path_matches_the_general_path_as_assignments_change(seed: int) -> None:
    chance, state = random.Random(seed), fleet(3, 30)
    short, long = begun(state), begun(state)
    keys = [*space(state).shards]
    ack: dict[str, list[str]] = {name: [] for name in space(state).executors}
    for turn in range(1, 80):
        name, key = chance.choice([*ack]), chance.choice(keys)
        if chance.random() < 0.4 and shard(state, key).executor != name:
            start(state, key, name)
            release(state, key)
        if chance.random() < 0.7:  # or it has not heard of its new set yet
            ack[name] = [*space(state).owned(name)]
        held = {one: Held(1, chance.random()) for one in ack[name]}
        long.reports.steady.clear()
        for soft in (short, long):
            soft.record_heartbeat(
                space(state), beat(name, turn, shards=held, received_at=NOW + turn)
            )
        assert short.loads.entries(keys) == long.loads.entries(keys)
        assert (short.reports.keys, len(short.strays)) == (long.reports.keys, len(long.strays))
        loads = long.loads.loads_of([*space(state).owned(name)])
        totals = short.totals.of(space(state), name)
        assert (totals.shards, totals.unmeasured) == (len(loads), loads.count(None))
        assert totals.load == pytest.approx(sum(filter(None, loads)))
