"""Restores the balance after a rolling restart, under policies that leave empty executors empty.

The shards of each executor that stops go to the others, so the last one to restart has none. A dry
run, water marks and a quiet mark would all leave it at that. Two things repair it:

- In a dry run, an executor that returns under its name is *given back* its own shards, because the
  placement must keep matching the application's old routing.
- Otherwise, a *refill* levels the fleet once, and moves only shards that the restart displaced.

Reserving the shards of every leaving executor would need no repair, but a scale-in would then take
shards down.
"""

from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.shard import Cause, ShardState
from coordinator.core.model.types import HandoffStart, Placement
from coordinator.core.placement.backoffs import backed_off, open_names
from coordinator.core.placement.executor_choice import first_chunk, former_owner
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import current_room
from coordinator.core.tracking.deploys.fleet_restart import FleetRestart
from coordinator.core.tracking.in_flight import moves_in_flight
from coordinator.core.tracking.soft_state import SoftState


def track_restart(namespace: NamespaceState, soft: SoftState, now: float, at_ms: int) -> None:
    """Update `soft.rollout.restart`, which exists only while the policy needs it."""
    balancer, rollout = namespace.info.policy.balancer, soft.rollout
    is_dry = balancer.mode is BalancerMode.DRY_RUN
    has_mark = balancer.low_mark is not None or balancer.quiet_mark is not None
    if not (is_dry or (has_mark and balancer.mode is BalancerMode.ON)):
        rollout.restart = None
        return
    excluded = backed_off(namespace, soft, now)
    members = {
        name: namespace.executors[name].incarnation
        for name, executor in soft.roster.refreshed(namespace).executors.items()
        if executor.is_open and name not in excluded
    }
    if rollout.restart is None:
        rollout.restart = FleetRestart(namespace, members, at_ms, gives_back=is_dry)
    rollout.restart.gives_back = is_dry
    rollout.restart.observe(namespace, members, now)


def plan_give_backs(
    namespace: NamespaceState, soft: SoftState, restart: FleetRestart, now: float
) -> tuple[HandoffStart, ...]:
    """Move displaced shards back to their former owners, as fast as they left."""
    if not restart.gives_back:
        restart.is_giving_back = False
        return ()
    available = open_names(namespace, soft, now) - soft.health_checks.unreliable(now)
    room = current_room(namespace)
    returned = sorted(available.intersection(restart.displaced.former_owners()))
    in_flight = moves_in_flight(namespace, soft, Cause.RESTART)
    limit = soft.balancer.failed_moves.allowed(namespace.info.policy.drain_in_flight - in_flight)
    shards = (
        namespace.shards[key] for name in returned for key in restart.displaced.keys_from(name)
    )
    placements: dict[str, Placement] = {}
    for shard in shards:
        if len(placements) >= limit:
            break
        if shard.state is not ShardState.OWNED or shard.key in placements:
            continue
        owner = former_owner(soft, shard, available)
        if (
            owner is None
            or soft.work.is_busy(shard, now)
            or shard.key in soft.balancer.failed_moves.held
        ):
            continue
        if room is None or room.admit(shard.key, owner):
            placements[shard.key] = Placement(shard.key, owner)
    restart.is_giving_back = bool(placements or in_flight)
    return tuple(
        HandoffStart(
            one.key,
            namespace.shards[one.key].epoch,
            one.executor,
            Cause.RESTART,
            note=f"it ran on {one.executor} before, and a dry run keeps the placement",
        )
        for one in first_chunk([*placements.values()])
    )
