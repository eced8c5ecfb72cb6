"""The verbs of scenario scripts that act on the leader or on the simulated executors of a `World`.

A scenario script is a `*.txt` file in this folder, which `scripts.py` runs line by line. A `World`
runs the real controller against simulated executors in virtual time. `WORLD_ACTIONS` maps each verb
to a function, which gets the world and the words that follow the verb.
"""

from collections.abc import Callable

from tests.core.controller_world import World


def add_executor(world: World, name: str, version: str = "") -> None:
    world.add_executor(name).version = version


def begin_shutdown(world: World, name: str, back_within_s: str | None = None) -> None:
    """Announce a shutdown. An executor that will be back needs no handoffs, and leaves at once."""
    world.executors[name].announce_leaving(float(back_within_s or 0))
    if back_within_s is not None:
        world.tick()
        world.stop_and_leave(name)


def start_again(world: World, name: str, version: str = "") -> None:
    """Start a new process for an executor that has shut down cleanly."""
    world.executors[name].start_again(version)


def restart(world: World, name: str) -> None:
    """Replace the process with a new one, which must wait for the lease of the old one."""
    world.executors[name].restart()


def hang_shard(world: World, name: str, key: str) -> None:
    """Make the shard's stop and its warm-up hang on this executor."""
    world.executors[name].hangs_stopping.add(key)
    world.executors[name].hangs_preparing.add(key)


def end_partition_and_hangs(world: World, name: str) -> None:
    world.heal_partition(name)
    world.executors[name].hangs_stopping.clear()
    world.executors[name].hangs_preparing.clear()


def supervise(world: World, delay_s: str) -> None:
    """Restart every executor this long after a crash, with proof that the old process is dead."""
    for executor in world.executors.values():
        executor.restarts_after_s = float(delay_s)
        executor.proves_predecessor_dead = True


def make_poisonous(world: World, key: str) -> None:
    """Make the shard crash every executor that runs or starts it."""
    for executor in world.executors.values():
        executor.crashes_on_start = {key}
        if key in executor.running:
            executor.crash(world.now)


def repair_poisonous_shard(world: World) -> None:
    for executor in world.executors.values():
        executor.crashes_on_start = set()


WORLD_ACTIONS: dict[str, Callable[..., None]] = {
    "elect": World.elect_leader,
    "arrive": add_executor,
    "leave": begin_shutdown,
    "gone": World.stop_and_leave,
    "back": start_again,
    "crash": World.crash,
    "restart": restart,
    "cut-off": World.partition,
    "hang": hang_shard,
    "resume": end_partition_and_hangs,
    "supervise": supervise,
    "poison": make_poisonous,
    "repair": repair_poisonous_shard,
}
