"""Runs the OpenTelemetry and reconnect recipes of docs/workers/frameworks.md."""

import asyncio
import logging
import re
import time

import pytest
import redis.asyncio

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.client.fencing.servers import redis_server
from tests.docs.pages import ROOT


def run_block(containing):
    page = (ROOT / "docs/workers/frameworks.md").read_text()
    (block,) = (one for one in re.findall(r"(?s)```python\n(.*?)```", page) if containing in one)
    names = {}
    exec(block, names)  # noqa: S102 - the manual's own code
    return names


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["job", "plain job", "task"])
async def test_log_lines_and_traces_name_their_tenant(kind, monkeypatch, capsys):
    sdk = pytest.importorskip("opentelemetry.sdk.trace", reason="run `make test-recipes`")
    monkeypatch.delenv("OTEL_SDK_DISABLED")
    provider, processor, spans = sdk.TracerProvider(), sdk.SpanProcessor(), []
    processor.on_end = spans.append
    provider.add_span_processor(processor)
    monkeypatch.setattr("opentelemetry.trace.get_tracer_provider", lambda: provider)
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    working_on, tracer = run_block("def working_on")["working_on"], provider.get_tracer("library")

    def query(key):
        with tracer.start_as_current_span(key):
            logging.getLogger("library").warning("query of %s", key)

    def plain(shard):
        with working_on(shard):
            query(shard.key)

    async def job(shard):
        with working_on(shard):
            await asyncio.create_task(asyncio.to_thread(query, shard.key))

    async def task(shard):
        await job(shard)
        await asyncio.Event().wait()

    async with LocalCluster() as cluster:
        executor = Executor(cluster.endpoints, namespace=cluster.namespace, keys=["a", "b"])
        if kind == "task":
            executor.task(task)
        else:
            executor.job(every=86_400)(job if kind == "job" else plain)
        with tracer.start_as_current_span("main"):
            async with executor:
                await cluster.until(lambda: len(spans) >= 4)
    lines = set(capsys.readouterr().err.splitlines())
    assert {"WARNING tenant=a query of a", "WARNING tenant=b query of b"} <= lines
    tenants = {
        one.context.trace_id: one.attributes["tenant"] for one in spans if one.name == "work"
    }
    queries = {(one.name, tenants[one.context.trace_id]) for one in spans if one.parent}
    assert queries == {("a", "a"), ("b", "b")}


@pytest.mark.heavy
async def test_the_tasks_of_several_workers_connect_in_turn():
    workers = [run_block("wait_to_connect")["wait_to_connect"] for _ in range(3)]
    with redis_server() as port:
        async with redis.asyncio.Redis(host="127.0.0.1", port=port) as client:
            began_at = time.monotonic()
            waits = [wait(client, every_ms=50) for wait in workers * 8]
            for earlier, turn in enumerate(asyncio.as_completed(waits)):
                await turn
                assert time.monotonic() - began_at >= 0.049 * earlier
