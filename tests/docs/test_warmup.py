"""Runs the warm-up example of docs/balancing.md, and checks which moves warm up."""

import asyncio
import contextlib
import functools

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.docs.pages import ROOT, markdown_nodes

BLOCKS = markdown_nodes((ROOT / "docs/balancing.md").read_text(), "fence")
(EXAMPLE,) = (block.content for block in BLOCKS if block.info == "python warmup")
WARM = ["new loads", "old stops", "new serves"]
COLD = ["old stops", "new loads", "new serves"]


def warming_cluster():
    return LocalCluster(namespace="tenants", shard_count=4, policy={"handoff": {"warmup": True}})


def example_executor(cluster, name, steps):
    async def serve(shard, _model):
        steps[shard.key].append(f"{name} serves")
        try:
            await asyncio.Event().wait()
        finally:
            steps[shard.key].append(f"{name} stops")

    names = {"asyncio": asyncio, "functools": functools, "Executor": Executor}
    names |= {"endpoints": cluster.endpoints, "name": name, "serve": serve}
    names["load_model"] = lambda key: steps[key].append(f"{name} loads")
    exec(EXAMPLE, names)  # noqa: S102 - our own page
    return names["executor"]


async def cause_moves(cluster, cause, old):
    operator = cluster.operator()
    match cause:
        case "balancing":
            await operator.change_policy("tenants", {"balancer": {"mode": "on"}})
        case "drain":
            await operator.drain_executor("tenants", "old", reason="test", force=True)
        case "by hand":
            await operator.move_shard("tenants", "0", "new", reason="test")
        case "exit":
            await old.aclose()
        case "failover":
            await cluster.expire("old")


@pytest.mark.parametrize(
    ("cause", "expected"),
    [("balancing", WARM), ("drain", WARM), ("by hand", WARM), ("exit", WARM), ("failover", COLD)],
)
async def test_the_example_loads_once_and_before_a_planned_stop(cause, expected):
    steps = {key: [] for key in "0123"}
    async with warming_cluster() as cluster, contextlib.AsyncExitStack() as old:
        await old.enter_async_context(example_executor(cluster, "old", steps))
        await cluster.until(lambda: all("old serves" in seen for seen in steps.values()))
        async with example_executor(cluster, "new", steps):
            await cause_moves(cluster, cause, old)
            await cluster.until(lambda: any("new serves" in seen for seen in steps.values()))
            assert next(seen[2:] for seen in steps.values() if "new serves" in seen) == expected


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("cause", "warm_up_s", "fails", "expected"),
    [
        ("exit", 2, False, WARM),
        ("exit", 5, False, COLD),
        ("drain", 25, False, WARM),
        ("by hand", 35, False, []),
        ("by hand", 1, True, []),
    ],
)
async def test_slow_and_failed_warm_ups(cause, warm_up_s, fails, expected):
    steps = {key: [] for key in "0123"}

    def executor(name):
        async def prepare(shard):
            await asyncio.sleep(warm_up_s)
            if fails:
                raise ConnectionRefusedError
            steps[shard.key].append(f"{name} loads")

        async def start(shard):
            steps[shard.key].append(f"{name} serves")

        async def stop(shard):
            steps[shard.key].append(f"{name} stops")

        return cluster.executor(name, on_prepare=prepare, on_start=start, on_stop=stop)

    async with warming_cluster() as cluster, contextlib.AsyncExitStack() as old:
        await old.enter_async_context(executor("old"))
        await cluster.until(lambda: all(steps.values()))
        async with executor("new"):
            await cause_moves(cluster, cause, old)
            await cluster.advance(120)
            assert steps["0"] == ["old serves", *expected]
