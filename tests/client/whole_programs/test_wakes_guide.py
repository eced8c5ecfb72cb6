"""Runs the code blocks of docs/workers/wakes.md on a `LocalCluster`, with a real SQLite file."""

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
    """Yield the cluster, a router, and the blocks' globals. `calls` records what they send."""
    async with LocalCluster(namespace="reminders") as cluster, cluster.router() as router:

        async def record(key, what):
            names["calls"].append((key, what))

        names = {"endpoints": cluster.endpoints, "address": "a:80", "calls": []}
        names |= {"send": record, "close_invoice": record}
        for block in ("reminders", *blocks):
            exec(compile(BLOCKS[block], f"guide:{block}", "exec"), names)  # noqa: S102 - our own page
        names["time"] = types.SimpleNamespace(time=cluster.time)
        async with names["executor"]:
            yield cluster, router, names


def test_every_code_block_is_tested():
    assert (PAGE.count("```"), set(BLOCKS)) == (6, {"reminders", "billing", "recover"})


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def add(cluster, router, names, user, days):
    at = cluster.time() + days * DAY_S
    await router.call(user, lambda _: names["add"](user, at, f"{days} days"))


async def test_each_reminder_is_sent_at_its_time_and_its_key_sleeps_until_then():
    async with service() as (cluster, router, names):
        for days in (365, 2):
            await add(cluster, router, names, "ada", days)
        await cluster.run_jobs(2 * DAY_S - 10)
        assert (names["calls"], cluster.owners()) == ([], {})
        await cluster.advance_to_wake()
        await cluster.until(lambda: names["calls"] == [("ada", "2 days")], within_s=2)
        await cluster.run_jobs(400 * DAY_S)
        assert (names["calls"][1:], cluster.owners()) == ([("ada", "365 days")], {})


async def test_an_idle_customer_is_billed_once():
    async with service("billing") as (cluster, router, names):
        await router.lookup("ada")
        await cluster.run_jobs(DAY_S)
        assert [(key, due.hour) for key, due in names["calls"]] == [("ada", 9)]


async def test_the_recipe_brings_back_the_wakes_after_a_total_loss():
    async with service("recover") as (cluster, router, names):
        await add(cluster, router, names, "abuser", 1)
        await add(cluster, router, names, "ada", 1)
        await add(cluster, router, names, "done", 0)
        await cluster.until(lambda: not cluster.owners(), within_s=100)
        await cluster.forget()
        await cluster.advance(15)
        await cluster.declare("abuser")
        await cluster.operator().drain_shard("reminders", "abuser", reason="abuse")
        await cluster.advance(3)
        await names["wake_pending"](router)
        assert set(cluster.owners()) == {"ada"}
        await cluster.run_jobs(2 * DAY_S)
        assert names["calls"] == [("done", "0 days"), ("ada", "1 days")]
