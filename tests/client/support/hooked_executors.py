"""Executors with a task, for tests of the kit's hooks on the event loop."""

import asyncio

from shard_coordinator import Executor, LoadRecorder


async def wait_forever(_shard):
    await asyncio.Event().wait()


def executor_with(cluster, name, task):
    executor = Executor(cluster.endpoints, namespace="test", name=name, recorder=LoadRecorder())
    executor.task(task, owns_tasks=True)
    return executor
