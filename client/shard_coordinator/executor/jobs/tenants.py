"""The shards that have started on an executor, each with its jobs."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from shard_coordinator.executor.jobs.progress import ShardJob
from shard_coordinator.executor.shards.shard_run import ShardRun


class Tenant(NamedTuple):
    """A shard that has started."""

    run: ShardRun
    jobs: list[ShardJob]  # empty until the records have arrived


def all_jobs(tenants: Mapping[str, Tenant]) -> Iterator[ShardJob]:
    """Yield every job of every shard."""
    return (job for tenant in tenants.values() for job in tenant.jobs)
