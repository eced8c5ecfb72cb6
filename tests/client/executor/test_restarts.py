"""A restarted executor gets its shards back from a real node, without waiting for the old lease.

After a crash, that takes a *proof of death*: the new process acquires the file lock in `lock_dir`
that the old one held. A planned restart announces `back_within_s`, which reserves the shards.
"""

import asyncio
import contextlib
import sys
import time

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
    """Run executor e1 in a subprocess that exits when its pipe closes."""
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


async def owners_and_epochs(operator, namespace):
    """Return each shard's owner and epoch."""
    return {shard.key: (shard.executor, shard.epoch) async for shard in operator.shards(namespace)}


async def wait_until_placed(operator, namespace):
    """Wait until all shards are assigned, and return their owners and epochs."""
    for _ in range(200):
        placements = await owners_and_epochs(operator, namespace)
        owners = {holder for holder, _ in placements.values()}
        if None not in owners:
            break
        await asyncio.sleep(0.02)
    assert owners == {"e1", "e2"}
    return placements


def shards_of(placement, executor):
    return {key: epoch for key, (holder, epoch) in placement.items() if holder == executor}


@pytest.fixture
def executor(cluster, namespace, callback_log):
    def create(name, **options):
        return callback_log.new_executor(cluster.endpoints, namespace, name, **options)

    return create


@pytest.mark.parametrize("is_proven", [True, False], ids=["with the lock", "without the lock"])
async def test_after_a_crash_a_proof_of_death_brings_the_shards_back_before_the_lease_ends(
    cluster, operator, namespace, executor, *, tmp_path, is_proven
):
    await operator.change_policy(namespace, {"lease_ttl_s": LEASE_S})
    await operator.declare_shards(namespace, KEYS[:4])
    # e1 runs in a subprocess and e2 in this process. Each gets some of the shards.
    async with executor_process(cluster, namespace, tmp_path) as crashed:
        await wait_for_running_keys(crashed, 4)
        async with executor("e2") as other:
            await operator.declare_shards(namespace, KEYS)
            before = await wait_until_placed(operator, namespace)
            owned, unmoved = shards_of(before, "e1"), shards_of(before, "e2")
            await until(lambda: other.running() == unmoved)
            await wait_for_running_keys(crashed, len(owned))
            # e1 crashes, and restarts in this process.
            crashed.kill()
            await crashed.wait()
            crashed_at = time.monotonic()
            async with executor("e1", lock_dir=tmp_path if is_proven else None) as restarted:
                if not is_proven:
                    await asyncio.sleep(0.8)
                    assert restarted.running() == {}  # it has to wait for the old lease
                    return
                # With the proof, e1 gets its own shards back under new epochs, and e2 is
                # unaffected.
                await until(lambda: restarted.running().keys() == owned.keys(), within_s=3)
                assert time.monotonic() - crashed_at < LEASE_S / 2
                assert all(epoch > owned[key] for key, epoch in restarted.running().items())
                assert other.running() == unmoved


async def test_a_second_process_supersedes_a_live_one_that_holds_the_lock(
    cluster, operator, namespace, executor, tmp_path
):
    await operator.change_policy(namespace, {"lease_ttl_s": LEASE_S})
    await operator.declare_shards(namespace, KEYS[:4])
    async with executor_process(cluster, namespace, tmp_path) as first:
        owned = await wait_for_running_keys(first, 4)
        async with executor("e1", lock_dir=tmp_path) as second:
            # The first process is superseded, stops its shards and deregisters.
            await until(lambda: set(second.running()) == owned, within_s=LEASE_S / 2)
            assert await asyncio.wait_for(first.wait(), 5) != 0  # its exit code


async def test_a_restart_within_back_within_s_moves_no_shards(operator, namespace, executor):
    await operator.declare_shards(namespace, KEYS)
    async with executor("e2") as other:
        async with executor("e1", back_within_s=20.0, leave_timeout_s=5.0) as leaving:
            await until(lambda: len(other.running()) == 8)
            for key in KEYS[:4]:
                await operator.move_shard(namespace, key, "e1", reason="test")
            await until(lambda: len(leaving.running()) == 4)
            before = leaving.running()
        await asyncio.sleep(0.5)
        assert set(other.running()) == set(KEYS[4:])
        async with executor("e1") as restarted:
            await until(lambda: set(restarted.running()) == set(KEYS[:4]))
            assert all(restarted.running()[key] > before[key] for key in KEYS[:4])
            assert set(other.running()) == set(KEYS[4:])
