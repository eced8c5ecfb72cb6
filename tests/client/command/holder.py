"""Stands in for an executor: renews a lease by itself, and runs the command in its arguments.

Usage: holder.py LEASE_S FORKS COMMAND...
"""

import asyncio
import fcntl
import os
import sys
import time
from pathlib import Path

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.command.runner import run_command
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard


def held_shard(lease_s=600.0, key="acme"):
    state = HandleState(key=key, epoch=5, lease=Lease(), now=lease_now_s())
    state.lease.renew(lease_now_s(), lease_s, lease_s / 5)
    state.is_granted = True
    return Shard("jobs", state, lease_now_s), state


async def hold(lease_s, forks, command):
    shard, state = held_shard(lease_s)
    task = asyncio.create_task(run_command(shard, command))
    await asyncio.sleep(0.1)
    if forks and os.fork() == 0:
        with Path("test.lock").open() as lock:  # noqa: ASYNC230
            fcntl.flock(lock, fcntl.LOCK_SH)  # until the test ends
        os._exit(0)
    while not task.done():
        state.lease.renew(lease_now_s(), lease_s, lease_s / 5)
        os.write(1, f"{time.time() + shard.lease_left_s}\n".encode())
        await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(hold(float(sys.argv[1]), sys.argv[2] == "forks", sys.argv[3:]))
