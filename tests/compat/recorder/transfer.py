"""Records a backup and the export files of a namespace that uses every kind of record.

A *backup* is a file with all namespaces of a cluster, and an *export* lists one namespace's shards
as CSV or JSON lines. This module runs inside an unpacked earlier release, so its imports are that
release's code. `test_files_and_link.py` checks that the current code still reads the files.
"""

import asyncio
from pathlib import Path

from shard_coordinator import Executor, Operator, Router, views
from shard_coordinator.admin.transfer.records import ShardRecord
from shard_coordinator.admin.transfer.shard_file import parse_shards, to_csv, to_json_lines
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.waiting import until

YEAR_2100_MS = 4_102_444_800_000
# The keys and reasons are awkward for CSV: non-ASCII text, a formula, leading zeros, quotes and a
# tab.
SHARDS = (
    ShardRecord("zürich", executor="a", load=2.5),
    ShardRecord("=1+1", pin="a", pin_reason='a "cache", warm', pin_until_ms=YEAR_2100_MS),
    ShardRecord("007", parked="poison; see\tthe log"),
    ShardRecord("pinned elsewhere", pin="b"),
    ShardRecord("asleep", asleep_until_ms=YEAR_2100_MS),
)
POLICY = {"idle_shard_ttl_s": 86400, "lease_ttl_s": 30, "mass_failure_hold_s": 90}


async def _nothing(_):
    pass


async def _run_a_job(cluster, operator):
    """Leave a job's record with a value in every field: the run fails once, and then succeeds."""
    executor = Executor(cluster.endpoints, namespace="scheduled", name="a", keys=["acme"])
    errors = [ValueError('the token of "zürich" has expired')]

    @executor.job(every=3600, retries=3)
    async def sync(_):
        await asyncio.sleep(0.01)
        if errors:
            raise errors.pop()

    async def has_succeeded():
        jobs = () if errors else (await operator.shard("scheduled", "acme")).jobs
        return jobs and jobs[0].last_run

    await operator.create_namespace("scheduled")
    async with executor:
        await until(has_succeeded, within_s=60)


async def record_transfer():
    """Return the backup's bytes, and each export's bytes with the shards that the release reads."""
    cluster = InProcessCluster(1)
    await cluster.start()
    options = {"namespace": NAMESPACE, "on_start": _nothing, "on_stop": _nothing}
    async with (
        Operator(cluster.endpoints) as operator,
        Router(cluster.endpoints, namespace=NAMESPACE) as router,
        Executor(cluster.endpoints, name="a", **options),
        Executor(cluster.endpoints, name="b", **options),
    ):
        await operator.change_policy(NAMESPACE, POLICY)
        await operator.import_shards(NAMESPACE, SHARDS)
        # Wait until the unparked shards have owners. The lookup of "temporary" also creates it.
        for key in ("zürich", "=1+1", "pinned elsewhere", "temporary"):
            await router.lookup(key, timeout_s=30)
        await operator.set_pool(
            NAMESPACE, views.Pool(name="gold", prefixes=["gold-"], labels={"tier": "gold"})
        )
        await operator.drain_host(NAMESPACE, "old", reason="retired")
        await operator.cordon_zone(NAMESPACE, "east", reason="maintenance")
        await operator.pause_balance(NAMESPACE, reason="incident")
        await operator.create_namespace("fixed", kind="fixed", shard_count=3)
        await _run_a_job(cluster, operator)
        await operator.save_backup("backup")
        shards = await operator.export_shards(NAMESPACE)
    await cluster.stop()
    files = {"shards.csv": to_csv(shards), "shards.jsonl": to_json_lines(shards)}
    return {
        "backup": Path("backup").read_bytes(),  # noqa: ASYNC240 - nothing else runs
        "exports": {
            name: {"data": data, "shards": parse_shards(data.decode("utf-8-sig"), name)[0]}
            for name, data in files.items()
        },
    }
