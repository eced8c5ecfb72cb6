"""The worker of docs/workers/worker-deployment.md. Replace its tenants and job with your own."""

# ruff: noqa: INP001 - it is copied to the hosts, and is no part of a package

import asyncio
import logging
import os

from shard_coordinator import Executor, Shard

log = logging.getLogger("worker")

executor = Executor(
    namespace="tenants",
    keys=[f"tenant-{number}" for number in range(12)],
    name=os.environ["WORKER_NAME"],
    host=os.environ["WORKER_HOST"],
    version=os.environ["WORKER_VERSION"],
    health_address=os.environ["WORKER_HEALTH_ADDRESS"],
    memory_limit=os.environ.get("WORKER_MEMORY_LIMIT"),
)


# Without a timeout, a job that hangs never counts as failed.
@executor.job(every=10, timeout_s=20)
async def sync(shard: Shard) -> None:
    """Do one tenant's work."""
    log.info("synced %s", shard.key)


async def main() -> None:
    """Run until SIGTERM, and then hand the tenants over."""
    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(main())
