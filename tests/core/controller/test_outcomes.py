"""How the controller handles commands that were applied, refused or have an unknown outcome.

The leader reports each outcome with `record_outcome`. `validate_heartbeat` returns None if the
lease can be renewed. An *inheritance* (`InheritShards`) passes the shards of a restarted executor's
old incarnation to its new one. A shard in *cooldown* is not moved for balance, and `budget.spent`
counts the moves charged to the balancer's budget.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. The leader's term begins at `NOW`, and with it a lease of 10 s for
every executor. `AT_MS` is an arbitrary wall-clock time, with which a step stamps its commands.
"""

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.controller.controller import Controller
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import CloseCause, HandoffStart
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, epoch_of, namespace_of, start_handoff, state_with
from tests.core.command_builders import NS
from tests.core.heartbeats import AT_MS, NOW, build_heartbeat

UNKNOWN_OUTCOME = None
EXPIRED_AT = NOW + 10.2  # just after a lease that was never renewed has expired


def propose_expiry_of_e1(
    state: ClusterState,
) -> tuple[Controller, SoftState, commands.CloseIncarnation]:
    """Renew only e2, and return the proposed, not yet applied command that closes e1."""
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    record_heartbeat(namespace_of(state), soft, build_heartbeat("e2", received_at=NOW + 10))
    (command,) = controller.step(state, EXPIRED_AT, AT_MS).commands
    assert isinstance(command, commands.CloseIncarnation)
    return controller, soft, command


def test_an_expiry_with_unknown_outcome_is_proposed_again() -> None:
    state = state_with(executors=2, shards=2)
    controller, soft, command = propose_expiry_of_e1(state)
    controller.record_outcome(command, UNKNOWN_OUTCOME, state, EXPIRED_AT)
    verdict = validate_heartbeat(namespace_of(state), soft, build_heartbeat("e1", sequence=2))
    assert verdict is RequiredAction.WAIT  # no renewal while the close may still commit
    assert controller.step(state, EXPIRED_AT + 0.1, AT_MS).commands == (command,)
    apply_ok(state, command)
    assert controller.step(state, EXPIRED_AT + 0.2, AT_MS).commands == ()
    assert soft.leases.deadline("e1", "e1-1") is None


def test_a_refused_expiry_allows_renewals_again() -> None:
    state = state_with(executors=2, shards=2)
    controller, soft, command = propose_expiry_of_e1(state)
    controller.record_outcome(command, commands.Refused(Reason.CONFLICT, "no"), state, EXPIRED_AT)
    assert validate_heartbeat(namespace_of(state), soft, build_heartbeat("e1", sequence=2)) is None
    assert soft.stats.expirations_total == 0


def test_an_applied_expiry_is_counted_and_its_lease_forgotten() -> None:
    state = state_with(executors=2, shards=2)
    controller, soft, command = propose_expiry_of_e1(state)
    controller.record_outcome(command, state.apply(command), state, EXPIRED_AT)
    assert soft.stats.expirations_total == 1
    assert soft.leases.deadline("e1", "e1-1") is None
    # With no balancing pass due, the expired lease must not cause an immediate wake-up.
    soft.balancer.next_pass_at = NOW + 100
    assert controller.step(state, EXPIRED_AT + 0.1, AT_MS).wake_at > EXPIRED_AT + 0.1


def test_leaving_and_eviction_do_not_count_as_expiries() -> None:
    state = state_with(executors=3, shards=3)
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    for executor, cause in (("e1", CloseCause.LEFT), ("e2", CloseCause.EVICTED)):
        command = cmd.close_incarnation(executor, cause=cause)
        controller.record_outcome(command, state.apply(command), state, NOW + 1.0)
        assert executor not in namespace_of(state).executors
    assert soft.stats.expirations_total == 0


def test_an_inheritance_of_unknown_outcome_is_proposed_again_only_if_it_did_not_happen() -> None:
    state = state_with(executors=1, shards=1)
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    record_heartbeat(
        namespace_of(state), soft, build_heartbeat(incarnation="e1-2", received_at=NOW + 9)
    )
    (command,) = controller.step(state, NOW + 11, AT_MS).commands
    controller.record_outcome(command, UNKNOWN_OUTCOME, state, NOW + 11)
    assert controller.step(state, NOW + 11, AT_MS).commands == (command,)
    apply_ok(state, command)
    assert controller.step(state, NOW + 11, AT_MS).commands == ()
    assert soft.leases.deadline("e1", "e1-1") is None


def test_moves_are_counted_by_cause_and_only_balance_moves_cool_down() -> None:
    state = state_with(executors=2, shards=4)
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    moves = (
        HandoffStart("0", epoch_of(state, "0"), "e2", Cause.BALANCE),
        HandoffStart("2", epoch_of(state, "2"), "e2", Cause.DRAIN),
    )
    command = commands.StartHandoffs(namespace=NS, moves=moves)
    controller.record_outcome(command, UNKNOWN_OUTCOME, state, NOW)
    assert soft.stats.moves_total == {}
    controller.record_outcome(command, state.apply(command), state, NOW)
    assert soft.stats.moves_total == {Cause.BALANCE: 1, Cause.DRAIN: 1}
    assert list(soft.balancer.cooldown_until) == ["0"]
    assert soft.balancer.budget.spent == 1
    soft.balancer.expire_cooldowns(NOW + 10_000)  # long after the cooldown has ended
    assert soft.balancer.cooldown_until == {}


def test_a_manual_move_starts_a_cooldown() -> None:
    state = state_with(executors=2, shards=4)
    namespace = namespace_of(state)
    soft = Controller(state, NOW).soft_state(namespace, NOW)
    start_handoff(state, "0", target="e2", cause=Cause.OPERATOR)
    start_handoff(state, "2", target="e2", cause=Cause.DRAIN)
    soft.track_handoffs(namespace, NOW)
    cooldown_s = namespace.info.policy.balancer.effective_cooldown_s
    assert soft.balancer.cooldown_until == {"0": NOW + cooldown_s}
    soft.track_handoffs(namespace, NOW + 1.0)
    assert soft.balancer.cooldown_until == {"0": NOW + cooldown_s}, (
        "the cooldown counts from the start of the handoff"
    )


def test_outcomes_of_unrelated_commands_are_ignored() -> None:
    """They concern nothing that the controller tracks. They must not raise or count as moves."""
    state = state_with(executors=1, shards=0)
    controller = Controller(state, NOW)
    for command in (
        commands.StartHandoffs(namespace="deleted", moves=()),
        commands.Bootstrap(cluster_id="other", epoch_base=1),
        cmd.declare_shards("a"),
    ):
        controller.record_outcome(command, commands.Applied(), state, NOW)
    inheritance = cmd.inherit_shards("e1", predecessor="unknown")
    controller.record_outcome(inheritance, UNKNOWN_OUTCOME, state, NOW)
    assert controller.soft_state(namespace_of(state), NOW).stats.moves_total == {}
