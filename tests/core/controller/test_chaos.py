"""The fleet converges after random faults of executors and leaders, and random operator actions.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. A failure names its seed, and `run_chaos(seed)` reproduces
it.

The world is *settled* when every shard runs and no handoff is open, and `run_until` fails if that
takes longer than its bound. `world.controller` is None while there is no leader. `is_partitioned`
partitions an executor from the leader. After `restart(is_proven_dead=True)`, the new incarnation
need not wait for the lease of the old one, its `predecessor`.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core.commands import Refused
from coordinator.core.controller.mass_failure import proceed_command
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import CloseCause, ExecutorStatus, NamespaceKind, TargetKind
from tests.core import command_builders as cmd
from tests.core.controller_world import SimExecutor, World, fast_balancing_policy

pytestmark = pytest.mark.long

SEEDS = 24
FAULTS_S = 60
KEYS = tuple(map(str, range(8)))


def inject_fault(world: World, rng: random.Random) -> None:
    """Apply one random fault or operator action."""
    member = rng.choice(list(world.executors.values()))
    key = rng.choice(KEYS)
    name = member.name
    match rng.randrange(20):
        case 0:
            member.is_alive = False
        case 1 | 2:
            if member.is_alive:
                member.restart(is_proven_dead=rng.random() < 0.5)
            else:
                revive(member)
        case 3:
            member.is_partitioned = not member.is_partitioned
        case 4:
            member.hangs_stopping ^= {key}  # toggle whether this shard's stop hangs
        case 5:
            member.fails_to_start ^= {key}  # toggle whether its start fails
        case 6:
            member.status = rng.choice(tuple(ExecutorStatus))
            member.back_within_s = rng.choice((0.0, 8.0))
        case 7:
            world.elect_leader()
        case 8:
            world.lose_leader()
        case 9:
            change_policy(world, rng)
        case 10 if world.controller is not None and name in world.namespace.executors:
            # An eviction. The leader first blocks the incarnation's renewals.
            record = world.namespace.executors[name]
            leases = world.soft_state.leases
            leases.close(name, record.incarnation)
            world.apply_command(cmd.evict(name))
        case 11:
            host = member.profile.host
            action = (cmd.drain(name), cmd.undrain(name), cmd.cordon(name), cmd.uncordon(name))
            actions = (
                *action,
                cmd.drain(host, TargetKind.HOST),
                cmd.undrain(host, TargetKind.HOST),
            )
            world.state.apply(rng.choice(actions))
        case 12:
            world.state.apply(
                rng.choice(
                    (cmd.park(key), cmd.unpark(key), cmd.retire(key), cmd.declare_shards(*KEYS))
                )
            )
        case 13 if world.acks:
            world.apply_command(rng.choice(world.acks))  # replay an old acknowledgement
        case 14:
            member.version = rng.choice(("", "v1", "v2"))
        case 15 | 16:
            leave_for_restart(world, member, rng.choice((0.0, 4.0, 12.0)))
        case 17:
            outage(world, rng)
        case _:
            world.state.apply(
                rng.choice((cmd.pin(key, name), cmd.unpin(key), cmd.move_shard(key, target=name)))
            )


def outage(world: World, rng: random.Random) -> None:
    """Partition all executors, then heal some. An operator may end the mass-failure hold."""
    for member in world.executors.values():
        member.is_partitioned = True
    world.run_for(seconds=rng.choice((4, 8, 12)))
    for member in world.executors.values():
        member.is_partitioned = rng.random() < 0.4
    if rng.random() < 0.5:
        proceed_with_failover(world)


def proceed_with_failover(world: World) -> None:
    """Fail over the silent executors, if the leader accepts the request."""
    if world.controller is None:
        return
    soft = world.soft_state
    command = proceed_command(world.namespace, soft, world.now, by="ops", reason="", at_ms=0)
    if not isinstance(command, Refused):
        world.apply_command(command)


def leave_for_restart(world: World, member: SimExecutor, back_within_s: float) -> None:
    """Shut an executor down cleanly, if possible."""
    member.announce_leaving(back_within_s)
    world.tick()
    if can_shut_down(world, member):
        world.stop_and_leave(member.name)


def can_shut_down(world: World, member: SimExecutor) -> bool:
    """Whether it can stop all its shards and reach a leader."""
    record = world.namespace.executors.get(member.name)
    return (
        world.controller is not None
        and member.is_alive
        and not member.is_partitioned
        and not member.hangs_stopping
        and record is not None
        and record.incarnation == member.incarnation
        and record.predecessor is None
        and not record.evicted
    )


def revive(member: SimExecutor) -> None:
    member.restart(is_proven_dead=True)


def change_policy(world: World, rng: random.Random) -> None:
    handoff = HandoffPolicy(warmup=rng.random() < 0.5, release_timeout_s=rng.choice((1.0, 5.0)))
    ttl_s = rng.choice((2.0, 5.0, 10.0))
    policy = replace(world.namespace.info.policy, handoff=handoff, lease_ttl_s=ttl_s)
    world.apply_command(cmd.set_policy(replace(policy, heartbeat_interval_s=ttl_s / 5)))


def end_faults(world: World) -> None:
    """End all faults and operator actions."""
    world.loss_rng = None
    if world.controller is None:
        world.elect_leader()
    for name, member in world.executors.items():
        member.hangs_stopping, member.fails_to_start, member.is_partitioned = set(), set(), False
        member.status, member.back_within_s, member.version = ExecutorStatus.ACTIVE, 0.0, ""
        # An evicted executor exits when it learns of the eviction.
        close_cause = world.namespace.closed.get((name, member.incarnation))
        if not member.is_alive or close_cause is CloseCause.EVICTED:
            revive(member)
        for target, kind in ((name, TargetKind.EXECUTOR), (member.profile.host, TargetKind.HOST)):
            world.state.apply(cmd.undrain(target, kind))
            world.state.apply(cmd.uncordon(target, kind))
    world.state.apply(cmd.declare_shards(*KEYS))
    for key in KEYS:
        world.state.apply(cmd.unpark(key))
        world.state.apply(cmd.unpin(key))


def run_chaos(seed: int) -> World:
    rng = random.Random(seed)
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=seed % 2 == 0, release_timeout_s=3))
    )
    world = World(executors=3 + seed % 4, shards=len(KEYS), policy=policy, kind=NamespaceKind.OPEN)
    world.run_for(seconds=7)
    world.loss_rng = rng if seed % 3 == 0 else None  # loses commands and outcomes
    for _ in range(round(FAULTS_S / 1.5)):  # a fault is followed by 1.5 s on average
        inject_fault(world, rng)
        if world.controller is None and rng.random() < 0.5:
            world.elect_leader()
        world.run_for(seconds=rng.choice((0.1, 0.3, 1.0, 2.0, 4.0)))
    end_faults(world)
    return world


@pytest.mark.parametrize("first_seed", range(4))
def test_the_fleet_converges_after_any_faults_and_then_stays_idle(first_seed: int) -> None:
    for seed in range(first_seed, SEEDS, 4):
        world = run_chaos(seed)
        # Two of the longest leases with their 1 % clock margin, plus 15 s for handoff timeouts,
        # retry delays and a heartbeat.
        bound_s = 2 * 10 * 1.01 + 3 + 5 + 5 + 2
        try:
            world.run_until_settled(within_s=bound_s)
            world.run_for(seconds=60)
            assert world.is_settled()
            since, steps, command_count = world.now, world.steps, len(world.command_log)
            world.run_for(seconds=20)
        except AssertionError as error:
            raise AssertionError(f"run_chaos({seed})") from error
        # In the last 20 s, no shard changed its owner and the leader wrote no command.
        assert world.shards_moved_since(since) == [], f"run_chaos({seed})"
        assert len(world.command_log) == command_count, f"run_chaos({seed})"
        # About one step per 0.1 s tick at most: no busy loop.
        assert world.steps - steps <= 20 * 12, f"run_chaos({seed})"
