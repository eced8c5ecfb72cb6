"""Runs the code blocks of docs/workers/once.md on a `LocalCluster`, with a real SQLite file."""

import re
from pathlib import Path

import pytest

from shard_coordinator.testing import LocalCluster

PAGE = (Path(__file__).parents[3] / "docs/workers/once.md").read_text()
BLOCKS = re.findall(r"```python \S+\n(.*?)```", PAGE, re.DOTALL)


async def test_the_bank_transfers_once_and_reminds_after_a_month(tmp_path, monkeypatch):
    async def email(key, text):
        emails.append((key, text, round((cluster.time() - began_s) / 86_400)))

    monkeypatch.chdir(tmp_path)
    assert PAGE.count("```python") == len(BLOCKS)
    async with LocalCluster(namespace="bank") as cluster, cluster.router() as router:
        names, emails, began_s = (
            {"endpoints": cluster.endpoints, "email": email},
            [],
            cluster.time(),
        )
        exec(compile("".join(BLOCKS), "guide", "exec"), names)  # noqa: S102 - our own page
        async with names["executor"]:
            for _ in range(2):
                await router.ask("ann", names["borrow"], 400)
            assert [await names["pay"](router) for _ in range(2)] == [300, 300]
            await cluster.advance_to_timer()
            assert emails == [("ann", "Your loan is due", 30)]
            assert await router.ask("bob", names["transfer"], ("ann", 500)) == 0
            with pytest.raises(names["Overdrawn"]):
                await router.ask("bob", names["transfer"], ("ann", 1))
