"""`ShardMiddleware(memory_limit=...)` in web workers under uvicorn, with a real node.

The workers share the test's process, so its size is simulated: each started key adds 10 MiB.
"""

import asyncio

import pytest

from shard_coordinator.executor.session import memory_monitor
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until

pytestmark = pytest.mark.long

MIB = 2**20


async def test_a_worker_declares_its_ceiling_and_ends_the_least_recently_used_keys(
    workers: WebWorkers, monkeypatch
):
    loaded = set()

    async def document(shard):
        loaded.add(shard.key)
        yield
        loaded.remove(shard.key)

    monkeypatch.setattr(memory_monitor, "_earlier", {})
    monkeypatch.setattr(memory_monitor, "process_bytes", lambda: (35 + 10 * len(loaded)) * MIB)
    await workers.start("a", state=document, memory_limit="100Mi", idle_timeout_s=600)
    await workers.get_json("/k/busy", via="a")
    view = await workers.operator.executor(NAMESPACE, executor_name("a"))
    assert view.max_memory == 50 * MIB

    slow = asyncio.create_task(workers.get_json("/k/busy/slow", via="a"))
    await workers.wait_for_event("slow request began")
    for key in ("old", "newer", "newest"):
        await workers.get_json(f"/k/{key}", via="a")
    await until(lambda: loaded == {"busy", "newer", "newest"})  # four exceed 75 % of the ceiling
    workers.slow_requests_may_end.set()
    assert await slow == "a"
    assert await workers.who_serves("/k/old", via="a") == "a"
