"""Until its shard must stop, a program behaves as in plain Python, whatever its neighbours do."""

import asyncio
import contextlib
import functools
import gc
import random

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.idioms import IDIOMS, Shared
from tests.client.executor.runs.run_kinds import new_executor

pytestmark = pytest.mark.usefixtures("virtual_time")

RARE_HEARTBEATS = {"lease_ttl_s": 60, "heartbeat_interval_s": 15}  # they take most of the time


@pytest.fixture(autouse=True)
def no_callback_raises(caplog):
    yield
    assert not [one for one in caplog.get_records("call") if "in callback" in one.getMessage()]


@pytest.fixture(autouse=True, scope="module")
def log_forgotten_errors():
    yield
    gc.collect()  # or asyncio would log them during another module's test


async def in_turn(parts, *arguments):
    return [await part(*arguments) for part in parts]


async def gathered(parts, *arguments):
    return await asyncio.gather(*(part(*arguments) for part in parts))


async def in_a_group(parts, *arguments):
    async with asyncio.TaskGroup() as tasks:
        started = [tasks.create_task(part(*arguments)) for part in parts]
    return [task.result() for task in started]


async def in_one_job(parts, job, shared):
    with job():
        return await gathered(parts, job, shared)


def combination(rng, depth=2):
    if depth == 0:
        return rng.choice(IDIOMS)
    combine = rng.choice([in_turn, gathered, in_a_group, in_one_job])
    return functools.partial(combine, [combination(rng, depth - 1) for _ in range(2)])


async def results_as_a_task(program, kind, event):
    """Return the result of each run of a tenant. A neighbour uses the shared objects first."""
    results, neighbours, shared = [], [], Shared()
    if kind == "owner":
        shared.start_reader()  # the option says that a tenant starts no shared task

    def rest(shard):  # waiting for ever beside a failed child would be a deadlock
        return shard.wanted_elsewhere() if kind == "stops_itself" else asyncio.sleep(3600)

    async def run(shard):
        if shard.key == "tenant":
            results.append(None)
            results[-1] = repr(await program(shard.in_use, shared))
        elif not neighbours:
            neighbours.append(shard)
            async with asyncio.timeout(5.05 if event == "fails" else None):
                await program(shard.in_use, shared)
                await rest(shard)
        await rest(shard)

    with contextlib.closing(shared):
        async with (
            LocalCluster(policy=RARE_HEARTBEATS) as cluster,
            new_executor(cluster, "a", run, kind, recorder=LoadRecorder()) as a,
        ):
            if event is not None:
                await cluster.declare("neighbour")
                await cluster.until(lambda: neighbours)
            await cluster.declare("tenant")
            await cluster.advance(3)
            if event == "moves":
                await cluster.operator().drain_shard("test", "neighbour", reason="test")
            async with asyncio.timeout(250):  # before a move interrupts jobs
                while results == [None] or (event == "moves" and "neighbour" in a.running()):
                    await cluster.advance(5)
    return results


async def check(program, kind):
    with contextlib.closing(Shared()) as shared:
        expected = repr(await asyncio.create_task(program(contextlib.nullcontext, shared)))
    for event in (None, "moves", "fails"):
        assert await results_as_a_task(program, kind, event) == [expected], event


@pytest.mark.heavy
@pytest.mark.parametrize(
    "kind", ["task", "owner", pytest.param("stops_itself", marks=pytest.mark.long)]
)
@pytest.mark.parametrize("program", IDIOMS)
async def test_an_idiom_has_the_same_result_as_without_the_kit(program, kind):
    await check(program, kind)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["task", "owner"])
@pytest.mark.parametrize("seed", range(25))
async def test_combined_idioms_have_the_same_result_as_without_the_kit(seed, kind):
    await check(combination(random.Random(seed)), kind)
