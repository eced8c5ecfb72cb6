"""What happens in a scene, in which order. The waits are long enough for a late result."""

import asyncio
import contextlib
import math

from shard_coordinator import NotFound
from tests.ways.bodies import AROUND_A_SAVE, ERRORS, HUNG_S, burn_cpu
from tests.ways.programs.base import IDLE_S
from tests.ways.record import KEY, NAMESPACE, OTHER
from tests.ways.stops import SENDER


async def perform(world):
    scene = world.scene
    if scene.program.is_called_by_a_shard:
        await (world.create if scene.stop.needs_key_list else world.cluster.declare)(SENDER)
    await world.create(KEY)
    await world.wait_until(lambda: world.record.starts, 10 if scene.has_stop else 5)
    if scene.has_stop:
        await _begin_piece(world)
        await _stop(world)
    elif scene.body == "use":
        await _use_once(world)
    elif scene.body in AROUND_A_SAVE:
        await (_crash_after_answer if scene.body == "crash" else _call_in_outage)(world)
    else:
        await _run_two_shards(world)
    if scene.program.takes_effect_once:  # its repeat may wait for a lease, or for a retry
        await world.wait_until(lambda: all(one.at < math.inf for one in world.record.answers), 90)
    if world.record.answers:
        world.record.saved_at_end = world.first.states.saved()
    world.framework.complete(world.record)
    world.record.views = await world.views()


async def _begin_piece(world):
    scene, record = world.scene, world.record
    if scene.role == "request":
        world.spawn(_call_until_moved(world) if scene.body == "stream" else world.call())
    elif scene.role == "stop":
        if not scene.setup.has_store:
            return  # the stop begins it
        await asyncio.sleep(0.1)
        _value(world, KEY).update(debits=1, credits=1)  # the store saves only after a change
    if not await world.wait_until(lambda: record.pieces, 10):
        raise RuntimeError(f"the piece has not begun: {record}")


async def _call_until_moved(world):
    while world.record.next_start is None and world.now() < world.record.stop_at + 60:
        await world.call()
        await asyncio.sleep(0.001)


async def _stop(world):
    scene, record, operator = world.scene, world.record, world.operator
    await asyncio.sleep(0.25)
    await operator.uncordon_executor(NAMESPACE, "b")
    if scene.stop.needs_cordon:
        await operator.cordon_executor(NAMESPACE, world.first_name)
    record.stop_at = world.now()
    await scene.stop.begin(world)
    if scene.stop.start_again:
        world.spawn(_start_again(world))

    await asyncio.sleep(2.4)
    with contextlib.suppress(NotFound):
        waiting = (await operator.shard(NAMESPACE, KEY)).waiting
        record.waits_for = waiting and waiting.what

    if scene.stop.name in ("balance", "sender moves"):  # the shard may stay
        await world.wait_until(lambda: record.has_work_ended, scene.length_s + 2)
        await world.wait_until(lambda: record.next_start, 15 if scene.body == "stream" else 3)
    else:
        within_s = HUNG_S + 60 if scene.body == "hung" else 90
        await world.wait_until(lambda: record.next_start, within_s)
    if scene.stop.name == "exit":
        await world.wait_until(lambda: record.left_at < math.inf, 160)
    if scene.body != "hung" and scene.stop.name != "kill":
        await world.wait_until(lambda: record.has_work_ended, 15)
    await asyncio.sleep(2.5)  # for a repetition, and a heartbeat


async def _start_again(world):
    await world.wait_until(lambda: world.cluster.owners().get(KEY) != world.first_name, 2 * HUNG_S)
    await world.scene.stop.start_again(world)


async def _use_once(world):
    await asyncio.sleep(0.6 * IDLE_S)
    world.is_use_due = True
    if world.scene.role == "request":
        await world.spawn(world.call())
    elif world.scene.role == "job":
        await world.operator.run_job(NAMESPACE, "job", KEY)
    await world.wait_until(lambda: KEY not in world.cluster.owners(), 3 * IDLE_S)
    world.record.gone_at = world.now()


async def _crash_after_answer(world):
    await world.operator.uncordon_executor(NAMESPACE, "b")
    await world.spawn(world.call())
    if world.scene.program.can_be_killed:
        await world.cluster.kill(world.first_name)
        if not await world.wait_until(lambda: world.record.next_start, 30):
            raise RuntimeError(f"the shard has not moved: {world.record}")


async def _call_in_outage(world):
    world.is_database_down = True
    world.spawn(world.call())
    await asyncio.sleep(15)
    world.is_database_down = False
    await asyncio.sleep(15)


async def _run_two_shards(world):
    """Run the piece at least twice for each of two shards."""
    scene, record, first = world.scene, world.record, world.first
    await world.create(OTHER)
    await world.wait_until(lambda: OTHER in first.states.shards, 5)
    for key in (KEY, OTHER, KEY, OTHER):
        if scene.role in ("request", "sender"):
            await world.spawn(world.call(key))
        elif scene.role == "stop" and scene.setup.has_store:
            await asyncio.sleep(0.5)
            _value(world, key)["debits"] += 1
        if scene.body == "cpu" and key == OTHER:  # the same work, which is known to be measured
            first.recorder.call(first.states.shards[OTHER], burn_cpu)
        await asyncio.sleep(1.5)
    if scene.role == "stop" and not scene.setup.has_store:
        await world.operator.uncordon_executor(NAMESPACE, "b")
        await world.operator.move_shard(NAMESPACE, KEY, "b", reason="test")
        if scene.body not in ERRORS:
            await asyncio.sleep(1)
            await world.operator.move_shard(NAMESPACE, OTHER, "b", reason="test")
    await asyncio.sleep(5)
    record.does_other_run = world.cluster.owners().get(OTHER) == world.first_name
    if scene.body == "django":  # the exit ends the kit's threads
        first.must_leave.set()
        await world.wait_until(lambda: record.left_at < math.inf, 30)
        await asyncio.sleep(1)


def _value(world, key):
    return world.first.states.value_of(world.first.states.shards[key])
