"""Runs the code blocks of docs/workers/wakes.md on a `LocalCluster`."""

import contextlib
import re
import types
from pathlib import Path

import pytest

from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.heavy

PAGE = (Path(__file__).parents[3] / "docs/workers/wakes.md").read_text()
BLOCKS = dict(re.findall(r"```python (\S+)\n(.*?)```", PAGE, re.DOTALL))
DAY_S = 86_400


@contextlib.asynccontextmanager
async def service(*blocks):
    """Yield the cluster, a router, and the blocks' globals, with their `rows` and `invoices`."""
    rows, invoices = {}, []

    async def load_customer(_shard, key):
        return dict(rows.get(key, {"plan": "free", "ends_at": None}))

    async def save_customer(_shard, key, value):
        rows[key] = value

    async def close_invoice(key, due):
        invoices.append((key, due.hour))

    async def customers_on_trial():
        return [key for key, row in rows.items() if row["plan"] == "trial"]

    async with LocalCluster(namespace="customers") as cluster, cluster.router() as router:
        functions = load_customer, save_customer, close_invoice, customers_on_trial
        names = {function.__name__: function for function in functions}
        names |= {"endpoints": cluster.endpoints, "rows": rows, "invoices": invoices}
        for block in ("trials", *blocks):
            exec(compile(BLOCKS[block], f"guide:{block}", "exec"), names)  # noqa: S102 - our own page
        names["time"] = types.SimpleNamespace(time=cluster.time)
        async with names["executor"]:
            yield cluster, router, names


def test_every_code_block_is_tested():
    assert (PAGE.count("```"), set(BLOCKS)) == (6, {"trials", "billing", "recover"})


async def test_each_trial_ends_at_its_time_and_its_key_sleeps_until_then():
    async with service() as (cluster, router, names):
        await router.ask_many({"ada": 2.0, "bob": 365.0}, names["start_trial"])
        await cluster.run_jobs(2 * DAY_S - 10)
        assert (len(await names["customers_on_trial"]()), cluster.owners()) == (2, {})
        await cluster.advance_to_wake()
        await cluster.until(lambda: names["rows"]["ada"]["plan"] == "free", within_s=3)
        assert await names["customers_on_trial"]() == ["bob"]
        await cluster.run_jobs(400 * DAY_S)
        assert (await names["customers_on_trial"](), cluster.owners()) == ([], {})


async def test_an_idle_customer_is_billed_once():
    async with service("billing") as (cluster, router, names):
        await router.lookup("ada")
        await cluster.run_jobs(DAY_S)
        assert names["invoices"] == [("ada", 9)]


async def test_the_recipe_brings_back_the_wakes_after_a_total_loss():
    async with service("recover") as (cluster, router, names):
        for key, days in (("abuser", 1.0), ("ada", 1.0), ("done", 0.0)):
            await router.ask(key, names["start_trial"], days)
        await cluster.until(lambda: not cluster.owners(), within_s=100)
        await cluster.forget()
        await cluster.advance(15)
        await cluster.declare("abuser")
        await cluster.operator().drain_shard("customers", "abuser", reason="abuse")
        await cluster.advance(3)
        await names["wake_pending"](router)
        assert set(cluster.owners()) == {"ada"}
        await cluster.run_jobs(2 * DAY_S)
        assert await names["customers_on_trial"]() == ["abuser"]
