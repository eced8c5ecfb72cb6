"""Runs each tenant's jobs in order, and balances tenants by CPU use.

    python -m shard_coordinator.examples.tenant_jobs --name a --folder jobs
    mkdir jobs/acme && echo 200 > jobs/acme/1.job    # a job of 200 ms

Tenants in a process share one event loop, so a heavy tenant slows the others. The number of jobs
does not predict a tenant's cost, so a `LoadRecorder` measures it.
"""

import asyncio
import hashlib
import math
import time
from pathlib import Path
from typing import Final

from shard_coordinator import Executor, LoadRecorder, Operator, Shard
from shard_coordinator.examples.frontend import Arguments, main, until_signalled

NAMESPACE: Final = "tenants"
SCAN_INTERVAL_S: Final = 0.2
"""The interval between folder scans. A real service would use notifications."""
SLICE_S: Final = 0.005
"""A job yields to other tenants and to heartbeats this often."""


class TenantJobs:
    """Runs the jobs of the tenants that this process owns."""

    def __init__(self, folder: Path) -> None:
        self._folder: Final = folder
        self._waiting: Final[dict[str, int]] = {}

    def tenants(self) -> list[str]:
        """Return the names of the tenants' folders. The executor keeps a shard for each."""
        return [inbox.name for inbox in self._folder.iterdir() if inbox.is_dir()]

    async def run_tenant(self, shard: Shard) -> None:
        """Process a tenant's jobs until the executor cancels this task."""
        inbox = self._folder / shard.key
        try:
            while True:
                jobs = sorted(inbox.glob("*.job"))
                for done, job in enumerate(jobs):
                    self._waiting[shard.key] = len(jobs) - done
                    with shard.in_use():  # a move waits for the job
                        await _work(float(job.read_text()) / 1000)
                        job.rename(job.with_suffix(".done"))
                self._waiting[shard.key] = 0
                await asyncio.sleep(SCAN_INTERVAL_S)
        finally:
            self._waiting.pop(shard.key, None)

    def backlog(self) -> int:
        """Return the number of queued jobs, which grows when the process is overloaded."""
        return sum(self._waiting.values())

    async def run(self, options: Arguments) -> None:
        """Run until SIGTERM or SIGINT."""
        async with Operator(options.endpoints) as operator:
            await operator.create_namespace(NAMESPACE)
        executor = Executor(
            options.endpoints,
            namespace=NAMESPACE,
            name=options.name,
            keys=self.tenants,
            recorder=LoadRecorder(),
            backlog=self.backlog,
        )
        executor.task(self.run_tenant)
        async with executor:
            await until_signalled(executor, "-")


async def _work(seconds: float) -> None:
    """Use CPU for `seconds`, yielding between slices."""
    for _ in range(math.ceil(seconds / SLICE_S)):
        slice_ends_at = time.monotonic() + SLICE_S
        while time.monotonic() < slice_ends_at:
            hashlib.blake2s(b"work" * 1000).digest()
        await asyncio.sleep(0)


if __name__ == "__main__":
    main(lambda options: TenantJobs(options.folder).run(options), __doc__)
