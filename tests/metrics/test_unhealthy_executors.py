"""The series from which the alert for a health check takes an executor's name and error."""

import asyncio

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.api.scraping import Metrics
from tests.client.callback_log import noop


async def test_one_series_names_the_executor_that_has_failed_for_longest():
    errors = {}

    def executor(name):
        async def check():
            if name in errors:
                raise OSError(errors[name])

        callbacks = {"on_start": noop, "on_stop": noop, "health": check}
        return Executor(cluster.endpoints, namespace="test", name=name, **callbacks)

    async def labels_after(seconds):
        await asyncio.sleep(seconds)
        response = await cluster.transport().request(
            "GET", f"{cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        samples = Metrics(response.body.decode()).samples("unhealthy_longest_seconds")
        return [(sample.labels["executor"], sample.labels["error"]) for sample in samples]

    async with LocalCluster(shard_count=3) as cluster, executor("a"), executor("b"), executor("c"):
        errors["b"] = 'request 1234567 to "db" failed'
        assert await labels_after(7) == []
        errors["a"] = "disk full"
        assert await labels_after(30) == [("b", 'OSError: request <id> to "db" failed')]
        del errors["b"]
        assert await labels_after(7) == [("a", "OSError: disk full")]
        errors.clear()
        assert await labels_after(7) == []
