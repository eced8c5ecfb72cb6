"""A restarted executor gets its shards back from a real node, without waiting for the old lease.

After a crash, that takes a *proof of death*: the new process acquires the file lock in `lock_dir`
that the old one held. A planned restart announces `back_within_s`, which reserves the shards.

`cluster` is one real node that the tests share, `namespace` is an empty open namespace of the
test's own, and `operator` is a client of that node.
"""

import asyncio
import contextlib
import functools
import sys
import time
from collections import defaultdict

import pytest

from tests.waiting import until

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.long]

LEASE_S = 8.0  # much longer than a restart with a name lock
KEYS = [f"k{number}" for number in range(8)]

EXECUTOR_SCRIPT = """
import asyncio, sys
from shard_coordinator import Executor

async def main(url, namespace, folder):
    executor = Executor([url], namespace=namespace, name="e1", lock_dir=folder,
                        on_start=lambda _: None, on_stop=lambda _: None)
    async with executor:
        while True:
            print(*executor.running(), flush=True)
            await asyncio.sleep(0.05)

asyncio.run(main(*sys.argv[1:]))
"""


@contextlib.asynccontextmanager
async def executor_process(cluster, namespace, folder):
    """Run executor e1 in a subprocess, which keeps printing the keys that it runs."""
    child = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", EXECUTOR_SCRIPT, cluster.endpoints[0], namespace, str(folder)),
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield child
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()
        child._transport.close()


async def wait_for_running_keys(child, count):
    """Wait until the subprocess prints that it runs at least `count` shards, and return them."""
    async with asyncio.timeout(15):
        while len(keys := (await child.stdout.readline()).split()) < count:
            assert not child.stdout.at_eof()
        return {key.decode() for key in keys}


async def wait_until_placed(operator, namespace):
    """Wait until all shards are assigned, and return the epochs by key of e1 and of e2."""

    async def shards_once_placed():
        shards = [shard async for shard in operator.shards(namespace)]
        return shards if all(shard.executor for shard in shards) else None

    epochs = defaultdict(dict)
    for shard in await until(shards_once_placed):
        epochs[shard.executor][shard.key] = shard.epoch
    assert epochs.keys() == {"e1", "e2"}
    return epochs["e1"], epochs["e2"]


@pytest.fixture
def lease_ttl_s():
    return LEASE_S


@pytest.fixture
def new_executor(cluster, namespace, callback_log):
    """A function that creates an executor in this process. Its `running()` maps keys to epochs."""
    return functools.partial(callback_log.new_executor, cluster.endpoints, namespace)


@pytest.mark.parametrize("is_proven", [True, False], ids=["with the lock", "without the lock"])
async def test_after_a_crash_a_proof_of_death_brings_the_shards_back_before_the_lease_ends(
    cluster, operator, namespace, new_executor, *, tmp_path, is_proven
):
    await operator.declare_shards(namespace, KEYS[:4])
    # e1 runs in a subprocess and e2 in this process. Each gets some of the shards.
    async with executor_process(cluster, namespace, tmp_path) as e1_process:
        await wait_for_running_keys(e1_process, count=4)
        async with new_executor("e2") as e2:
            await operator.declare_shards(namespace, KEYS)
            e1_epochs, e2_epochs = await wait_until_placed(operator, namespace)
            await until(lambda: e2.running() == e2_epochs)
            await wait_for_running_keys(e1_process, count=len(e1_epochs))
            # e1 crashes, and restarts in this process.
            e1_process.kill()
            await e1_process.wait()
            crashed_at = time.monotonic()
            async with new_executor("e1", lock_dir=tmp_path if is_proven else None) as e1:
                if is_proven:
                    # e1 gets its own shards back under new epochs, and e2 is unaffected.
                    await until(lambda: e1.running().keys() == e1_epochs.keys(), within_s=3)
                    assert time.monotonic() - crashed_at < LEASE_S / 2
                    assert all(epoch > e1_epochs[key] for key, epoch in e1.running().items())
                    assert e2.running() == e2_epochs
                else:
                    await asyncio.sleep(0.8)  # time in which it could wrongly get shards
                    assert e1.running() == {}  # it has to wait for the old lease


async def test_a_second_process_supersedes_a_live_one_that_holds_the_lock(
    cluster, operator, namespace, new_executor, tmp_path
):
    await operator.declare_shards(namespace, KEYS[:4])
    async with executor_process(cluster, namespace, tmp_path) as first:
        owned = await wait_for_running_keys(first, count=4)
        async with new_executor("e1", lock_dir=tmp_path) as second:
            # The first process is superseded, stops its shards and deregisters.
            await until(lambda: set(second.running()) == owned, within_s=LEASE_S / 2)
            assert await asyncio.wait_for(first.wait(), 5) != 0  # its exit code


async def test_a_restart_within_back_within_s_moves_no_shards(operator, namespace, new_executor):
    await operator.declare_shards(namespace, KEYS)
    async with new_executor("e2") as other:
        await until(lambda: len(other.running()) == 8)  # or e1 could get some at their placement
        async with new_executor("e1", back_within_s=20.0, leave_timeout_s=5.0) as leaving:
            for key in KEYS[:4]:
                await operator.move_shard(namespace, key, "e1", reason="test")
            await until(lambda: len(leaving.running()) == 4)
            before = leaving.running()
        await asyncio.sleep(0.5)  # time in which e2 could wrongly get the reserved shards
        assert set(other.running()) == set(KEYS[4:])
        async with new_executor("e1") as restarted:
            await until(lambda: set(restarted.running()) == set(KEYS[:4]))
            assert all(restarted.running()[key] > before[key] for key in KEYS[:4])
            assert set(other.running()) == set(KEYS[4:])
