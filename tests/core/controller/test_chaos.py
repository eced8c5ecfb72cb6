"""The fleet converges after random faults of executors and leaders, and random operator actions.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. Its `run_until` methods fail the test at their time limit. `world.controller` is
None while there is no leader.

The seed is in the test's id, and `world_after_faults(seed)` reproduces a failure. Operator actions
are chosen blindly, so the state machine refuses many of them.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Refused
from coordinator.core.failures.health.retries import PROOF_S
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.types import CloseCause, ExecutorStatus, NamespaceKind, TargetKind
from coordinator.core.ownership.decisions.mass_failure import proceed_command
from tests.core import command_builders as cmd
from tests.core.controller_world import LEASE_EXPIRY_S, SimExecutor, World, fast_balancing_policy

pytestmark = pytest.mark.long

SEEDS = 24
FAULTS_PER_SEED = 40
KEYS = tuple(map(str, range(8)))


def crash(_world: World, executor: SimExecutor, _rng: random.Random) -> None:
    executor.is_alive = False


def restart(_world: World, executor: SimExecutor, rng: random.Random) -> None:
    """Restart it. If its death is proven, the new incarnation need not wait for the old lease."""
    executor.restart(is_proven_dead=not executor.is_alive or rng.random() < 0.5)


def toggle_partition(_world: World, executor: SimExecutor, _rng: random.Random) -> None:
    executor.is_partitioned = not executor.is_partitioned


def toggle_hanging_shard(_world: World, executor: SimExecutor, rng: random.Random) -> None:
    """Make one shard's stop and warm-up hang on this executor, or end that."""
    key = rng.choice(KEYS)
    executor.hangs_stopping ^= {key}
    executor.hangs_preparing ^= {key}


def toggle_failing_start(_world: World, executor: SimExecutor, rng: random.Random) -> None:
    executor.fails_to_start ^= {rng.choice(KEYS)}


def change_status(_world: World, executor: SimExecutor, rng: random.Random) -> None:
    executor.status = rng.choice(tuple(ExecutorStatus))
    executor.back_within_s = rng.choice((0.0, 8.0))


def change_version(_world: World, executor: SimExecutor, rng: random.Random) -> None:
    executor.version = rng.choice(("", "v1", "v2"))


def elect_leader(world: World, _executor: SimExecutor, _rng: random.Random) -> None:
    world.elect_leader()


def lose_leader(world: World, _executor: SimExecutor, _rng: random.Random) -> None:
    world.lose_leader()


def evict(world: World, executor: SimExecutor, _rng: random.Random) -> None:
    """Evict it as the leader does, which first blocks the incarnation's renewals."""
    record = world.namespace.executors.get(executor.name)
    if world.controller is not None and record is not None:
        world.soft_state.leases.close(executor.name, record.incarnation)
        world.apply_command(cmd.evict(executor.name))


def drain_or_cordon(world: World, executor: SimExecutor, rng: random.Random) -> None:
    name, host = executor.name, executor.profile.host
    on_executor = [cmd.drain(name), cmd.undrain(name), cmd.cordon(name), cmd.uncordon(name)]
    on_host = [cmd.drain(host, TargetKind.HOST), cmd.undrain(host, TargetKind.HOST)]
    world.state.apply(rng.choice([*on_executor, *on_host]))


def park_or_retire(world: World, _executor: SimExecutor, rng: random.Random) -> None:
    key = rng.choice(KEYS)
    actions = (cmd.park(key), cmd.unpark(key), cmd.retire(key), cmd.declare_shards(*KEYS))
    world.state.apply(rng.choice(actions))


def pin_or_move(world: World, executor: SimExecutor, rng: random.Random) -> None:
    key, name = rng.choice(KEYS), executor.name
    actions = (cmd.pin(key, name), cmd.unpin(key), cmd.move_shard(key, target=name))
    world.state.apply(rng.choice(actions))


def replay_acknowledgement(world: World, _executor: SimExecutor, rng: random.Random) -> None:
    """Deliver again an acknowledgement that an executor sent earlier, as a late retry would."""
    if world.acks:
        world.apply_command(rng.choice(world.acks))


def partition_whole_fleet(world: World, _executor: SimExecutor, rng: random.Random) -> None:
    """Partition all executors, then heal some. An operator may end the mass-failure hold."""
    world.partition(*world.executors)
    world.run_for(seconds=rng.choice((4, 8, 12)))
    for executor in world.executors.values():
        executor.is_partitioned = rng.random() < 0.4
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


def shut_down(world: World, executor: SimExecutor, rng: random.Random) -> None:
    """Shut an executor down cleanly, if possible."""
    executor.announce_leaving(back_within_s=rng.choice((0.0, 4.0, 12.0)))
    world.tick()
    if can_shut_down(world, executor):
        world.stop_and_leave(executor.name)


def can_shut_down(world: World, executor: SimExecutor) -> bool:
    """Whether it can stop all its shards and reach a leader."""
    record = world.namespace.executors.get(executor.name)
    return (
        world.controller is not None
        and executor.is_alive
        and not executor.is_partitioned
        and not executor.hangs_stopping
        and record is not None
        and record.incarnation == executor.incarnation
        and record.predecessor is None  # it waits for no earlier incarnation
        and not record.evicted
    )


def change_policy(world: World, _executor: SimExecutor, rng: random.Random) -> None:
    handoff = HandoffPolicy(warmup=rng.random() < 0.5, release_timeout_s=rng.choice((1.0, 5.0)))
    ttl_s = rng.choice((2.0, 5.0, 10.0))
    policy = replace(world.namespace.info.policy, handoff=handoff, lease_ttl_s=ttl_s)
    world.apply_command(cmd.set_policy(replace(policy, heartbeat_interval_s=ttl_s / 5)))


FAULT_WEIGHTS = {
    crash: 1,
    restart: 2,
    shut_down: 2,
    toggle_partition: 1,
    partition_whole_fleet: 1,
    toggle_hanging_shard: 1,
    toggle_failing_start: 1,
    change_status: 1,
    change_version: 1,
    replay_acknowledgement: 1,
    elect_leader: 1,
    lose_leader: 1,
    change_policy: 1,
    evict: 1,
    drain_or_cordon: 1,
    park_or_retire: 1,
    pin_or_move: 2,
}


def end_faults(world: World) -> None:
    """End all faults and operator actions."""
    world.loss_rng = None
    if world.controller is None:
        world.elect_leader()
    for name, executor in world.executors.items():
        executor.hangs_stopping.clear()
        executor.hangs_preparing.clear()
        executor.fails_to_start.clear()
        executor.is_partitioned = False
        executor.status, executor.back_within_s, executor.version = ExecutorStatus.ACTIVE, 0.0, ""
        # An evicted executor exits when it learns of the eviction.
        close_cause = world.namespace.closed.get((name, executor.incarnation))
        if not executor.is_alive or close_cause is CloseCause.EVICTED:
            executor.restart(is_proven_dead=True)
        for target, kind in ((name, TargetKind.EXECUTOR), (executor.profile.host, TargetKind.HOST)):
            world.state.apply(cmd.undrain(target, kind))
            world.state.apply(cmd.uncordon(target, kind))
    world.state.apply(cmd.declare_shards(*KEYS))
    for key in KEYS:
        world.state.apply(cmd.unpark(key))
        world.state.apply(cmd.unpin(key))


def world_after_faults(seed: int, after_fault=lambda _world: None) -> World:
    rng = random.Random(seed)
    policy = fast_balancing_policy(
        Policy(handoff=HandoffPolicy(warmup=seed % 2 == 0, release_timeout_s=3))
    )
    world = World(executors=3 + seed % 4, shards=len(KEYS), policy=policy, kind=NamespaceKind.OPEN)
    world.run_for(seconds=7)  # until the first placement is done
    world.loss_rng = rng if seed % 3 == 0 else None  # drops some commands and their outcomes
    for _ in range(FAULTS_PER_SEED):
        (fault,) = rng.choices(list(FAULT_WEIGHTS), weights=list(FAULT_WEIGHTS.values()))
        fault(world, rng.choice(list(world.executors.values())), rng)
        if world.controller is None and rng.random() < 0.5:
            world.elect_leader()
        world.run_for(seconds=rng.choice((0.1, 0.3, 1.0, 2.0, 4.0)))
        after_fault(world)
    end_faults(world)
    return world


@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_fleet_converges_after_any_faults_and_then_stays_idle(seed: int) -> None:
    world = world_after_faults(seed)
    # Two leases, plus 15 s for handoff timeouts, retry delays and a heartbeat.
    world.run_until_settled(within_s=2 * LEASE_EXPIRY_S + 15)
    # Let the balancer finish its moves. A backed-off executor first has to run a probe shard.
    world.run_for(seconds=60 + PROOF_S)
    assert world.is_settled()

    since, steps, command_count = world.now, world.steps, len(world.command_log)
    world.run_for(seconds=20)
    assert world.shards_moved_since(since) == []
    # The load checkpoint, which is due once a minute, is the only command of an idle leader.
    command_types = [type(entry.command) for entry in world.command_log[command_count:]]
    assert command_types in ([], [commands.RecordLoads])
    steps_per_s = (world.steps - steps) / 20
    assert steps_per_s <= 12  # about one per tick at most, so the controller is in no busy loop


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_declaration_gets_the_owners_that_the_next_step_would_choose(seed: int) -> None:
    placed = []

    def declare_new_keys(world: World) -> None:
        if world.controller is None:
            return
        world.wake()
        world.tick()  # so that the next step knows no more than the last one
        plain = cmd.declare_shards(*(f"{world.now:.1f}-{letter}" for letter in "cab"))
        command = world.controller.with_owners(plain, world.state, world.now, world.wall_ms)
        if command.placements:
            world.apply_command(plain)
            step = world.controller.step(world.state, world.now, world.wall_ms)
            (assignment,) = [one for one in step.commands if isinstance(one, commands.AssignShards)]
            assert assignment.placements == command.placements
            placed.extend(command.placements)
            for key in plain.keys:
                world.apply_command(cmd.retire(key))

    world_after_faults(seed, declare_new_keys)
    assert placed
