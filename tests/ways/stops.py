"""The kinds of stop. Each begins while the first process runs the piece for the shard `KEY`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from coordinator.core.commands import StartHandoffs
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart
from tests.ways.bodies import DURING_A_STOP, WITHOUT_A_STOP
from tests.ways.record import KEY, NAMESPACE

SENDER = "sender"
"""The shard whose task makes the requests, in the ways that call from a task."""

_WITH_A_LIMIT = ("short", "late_block", "late_use", "watching", "over")
_WITHOUT_A_LIMIT = ("short", "late_block", "late_use")


@dataclass(frozen=True)
class Stop:
    name: str
    begin: Callable[..., Awaitable] | None  # takes the `World`
    bodies: tuple[str, ...]  # of requests, tasks and jobs
    start_again: Callable[..., Awaitable] | None = None  # if the shard does not move by itself
    keeps_lease: bool = True
    is_orderly: bool = True  # the shard itself stops, although nothing has failed
    may_be_clean: bool = False  # the next owner is told if nothing was cut
    has_limit: bool = True  # for running work
    grace_s: float = 0.0  # how long the shard goes on before its stop begins
    needs_cordon: bool = False  # or the shard could start in the same process again
    needs_key_list: bool = False


async def _balance(world):
    """As if the balancer had chosen the shard just before its work began."""
    move = HandoffStart(KEY, world.first.states.shards[KEY].epoch, "b", Cause.BALANCE)
    await world.cluster._node.replica.execute(StartHandoffs(namespace=NAMESPACE, moves=(move,)))


async def _drain(world):
    await world.operator.drain_executor(NAMESPACE, world.first_name, reason="test", force=True)


async def _exit(world):
    world.first.must_leave.set()


async def _park(world):
    await world.operator.drain_shard(NAMESPACE, KEY, reason="test")


async def _unpark(world):
    await world.operator.undrain_shard(NAMESPACE, KEY)


async def _wait_until_idle(_world):
    """The executor has a short `idle_timeout_s`. For "sleep", it also has a `wake_in`."""


async def _finish(world):
    world.first.states.shards[KEY].finish()


async def _create(world):
    await world.create(KEY)


async def _raise_version(world):
    world.listed[KEY] += 1


async def _unlist(world):
    del world.listed[KEY]


async def _fail_state(world):
    world.first.states.connection_lost.set()


async def _move_sender(world):
    await world.operator.move_shard(NAMESPACE, SENDER, "b", reason="test")


async def _cut_off(world):
    world.cluster.cut(world.first_name)


async def _kill(world):
    await world.cluster.kill(world.first_name)


NO_STOP = Stop("none", None, tuple(WITHOUT_A_STOP), is_orderly=False)
STOPS = [
    Stop("balance", _balance, (*_WITHOUT_A_LIMIT, "stream"), may_be_clean=True, has_limit=False),
    Stop("drain", _drain, tuple(DURING_A_STOP), may_be_clean=True),
    Stop("exit", _exit, tuple(DURING_A_STOP), may_be_clean=True),
    Stop("park", _park, _WITH_A_LIMIT, _unpark, may_be_clean=True, needs_cordon=True),
    Stop("idle", _wait_until_idle, _WITHOUT_A_LIMIT, _create, has_limit=False, needs_cordon=True),
    Stop(
        "sleep",
        _wait_until_idle,
        _WITHOUT_A_LIMIT,
        may_be_clean=True,
        has_limit=False,
        needs_cordon=True,
    ),
    Stop("finish", _finish, _WITH_A_LIMIT, _create, grace_s=5, needs_cordon=True),
    Stop("version", _raise_version, _WITH_A_LIMIT, needs_key_list=True),
    Stop(
        "unlist", _unlist, _WITH_A_LIMIT, _create, grace_s=5, needs_cordon=True, needs_key_list=True
    ),
    Stop("state fails", _fail_state, ("short",), is_orderly=False),
    Stop("sender moves", _move_sender, ("short",), is_orderly=False, has_limit=False),
    Stop(
        "lease",
        _cut_off,
        ("short", "over", "thread"),
        keeps_lease=False,
        is_orderly=False,
        needs_cordon=True,
    ),
    Stop("kill", _kill, ("over",), keeps_lease=False, is_orderly=False),
    NO_STOP,
]
