"""How the dashboard shows pools, ceilings and the shards that wait for room, in Chromium.

The tests share a real cluster. Pool `eu` has 17 shards and room for 10 + 4. The default pool runs
the 16 `us` shards, and the 2 of the empty pool `batch`. The only shard of `acme` has nowhere to
run. Its key, and one zone's name, contain HTML that the page must show as text.

`window(url)` opens a browser tab, and `table(tab, id)` reads a table as {first cell: {heading:
text}}. Every shard counts as 100 units of memory. With `when_empty: anywhere`, a pool's shards may
run elsewhere while it has no executor. "Needed" is the number of executors that a pool's shards
require under the ceilings and the policy's highest utilisation, and "Waiting" counts its shards
without room.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.browser.conftest import Screenshot
from tests.browser.fleet import NAMESPACE, POLICY, TIMEOUT_S, Fleet, cluster
from tests.browser.page import (
    MARKS,
    OpenPage,
    overflowing,
    serious_violations,
    table,
    text,
    wait_until_live,
)
from tests.waiting import until

pytestmark = MARKS

HTML_KEY = "<img src=x onerror=document.title='owned'>`a`"
HTML_ZONE = "<b>us</b>"
POOLS = [
    {"name": "acme", "keys": [HTML_KEY], "labels": {"tenant": "acme"}},
    {"name": "batch", "prefixes": ["batch/"], "zones": ["spot"], "when_empty": "anywhere"},
    {"name": "eu", "prefixes": ["eu/"], "zones": ["eu-1"]},
]
LIMITS = {
    "pools": POOLS,
    "max_shards_per_executor": 10,
    "max_memory_per_executor": 2000,
    "default_shard_memory": 100,
}
EXECUTORS: dict[str, dict[str, Any]] = {
    "eu-a": {"zone": "eu-1"},
    "eu-b": {"zone": "eu-1", "max_shards": 4},
    **{f"us-{letter}": {"zone": HTML_ZONE} for letter in "abc"},
}
SHARDS = {"eu": 17, "us": 16, "batch": 2}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def fleet(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Fleet]:
    """A fleet in which `acme` and `batch` have no executor, and `eu` lacks room for 3 shards."""
    async with cluster(tmp_path_factory.mktemp("pools")) as fleet:
        operator = fleet.operator
        await fleet.create(NAMESPACE, POLICY | LIMITS, kind="open")
        running = [
            asyncio.create_task(fleet.executor(name, name, **options))
            for name, options in EXECUTORS.items()
        ]
        try:
            await until(lambda: _have_joined(fleet), TIMEOUT_S)
            keys = [f"{pool}/{number}" for pool, count in SHARDS.items() for number in range(count)]
            await operator.declare_shards(NAMESPACE, [*keys, HTML_KEY])
            await until(lambda: _is_placed(fleet), TIMEOUT_S)
            yield fleet
        finally:
            await operator.change_policy(NAMESPACE, {"pools": []})
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)


async def _have_joined(fleet: Fleet) -> bool:
    body = await fleet.get(f"/v1/namespaces/{NAMESPACE}/executors")
    return len(body["executors"]) == len(EXECUTORS)


async def _is_placed(fleet: Fleet) -> bool:
    body = await fleet.get(f"/v1/namespaces/{NAMESPACE}/balance/placement")
    # Three shards of `eu` and the one of `acme` cannot be placed.
    return bool(body["vacant"] == 4 and body["unmeasured"] == 0)


async def test_pools_show_waiting_shards_with_their_reason(
    window: OpenPage, fleet: Fleet, screenshot: Screenshot
):
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)
    pools = await table(tab, "pools")
    columns = ("Executors", "Available", "Needed", "Shards", "Memory", "Waiting")
    assert {name: [row[column] for column in columns] for name, row in pools.items()} == {
        "acme": ["0", "0", "1", "0", "\N{EN DASH}", "1"],
        "batch": ["0", "0", "1", "0", "\N{EN DASH}", "0"],
        "default": ["3", "3", "2", "18", "1,800", "0"],
        "eu": ["2", "2", "3", "14", "1,400", "3"],
    }
    assert pools["acme"]["Notes"] == f"{HTML_KEY} waits: no executor of pool 'acme' accepts shards."
    assert pools["batch"]["Notes"] == "2 shards run in another pool while this one is empty."
    assert pools["default"]["Notes"] == ""
    full = "every available executor of pool 'eu' is at its shard ceiling"
    assert pools["eu"]["Notes"].endswith(f" and 2 more wait: {full}.")
    assert await text(tab, "#tile-shards-more") == "4 unassigned (4 without room)"
    assert HTML_KEY in await text(tab, "#holds")
    await tab.page.wait_for_selector("#capacity-waiting")
    # That zone runs 18 shards, and 4 wait already.
    assert f"Without the largest zone, {HTML_ZONE}, 22 shards would wait" in await text(
        tab, "#capacity-text"
    )
    await screenshot(tab.page, "pools-light")

    await tab.page.click("#pools tr:first-child button")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert await text(tab, "#detail-title") == f"Shard {HTML_KEY}"
    assert "no executor of pool 'acme' accepts shards" in await text(tab, "#detail-body")
    assert "Pool\nacme" in await text(tab, "#detail .facts")
    assert await tab.page.locator("img, b").count() == 1  # the logo
    assert tab.errors == []


async def test_executors_show_their_pool_and_ceilings(
    window: OpenPage, fleet: Fleet, screenshot: Screenshot
):
    tab = await window(fleet.nodes.urls[1], width=420)
    await wait_until_live(tab)
    await tab.page.fill("#executors-filter", "default")
    assert set(await table(tab, "executors")) == {"us-a", "us-b", "us-c"}
    await tab.page.fill("#executors-filter", "")
    row = (await table(tab, "executors"))["eu-b"]
    assert (row["Pool"], row["Shards"], row["Memory"]) == ("eu", "4 of 4", "400 of 2,000")
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowRight")
    assert " in pool default — " in await text(tab, "#map-readout")
    assert await overflowing(tab) == []
    await screenshot(tab.page, "pools-narrow")
    await tab.page.click("#executors button:text-is('eu-b')")
    await tab.page.wait_for_selector("#detail[open] .facts")
    facts = await text(tab, "#detail .facts")
    assert all(part in facts for part in ("Pool\neu", "Shard ceiling\n4", "Memory\n400 of 2,000"))
    assert tab.errors == []


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_pools_are_accessible(window: OpenPage, fleet: Fleet, axe: str, *, dark: bool):
    tab = await window(fleet.nodes.urls[0], dark=dark, bypass_csp=True)
    await wait_until_live(tab)
    await tab.page.evaluate(axe)
    assert await serious_violations(tab) == []


async def test_misplaced_shards_are_shown_until_the_rule_is_removed(
    window: OpenPage, fleet: Fleet, screenshot: Screenshot
):
    tab = await window(fleet.nodes.urls[2], dark=True)
    await wait_until_live(tab)
    us = {"name": "us", "prefixes": ["us/"], "zones": ["nowhere"]}
    # A new pool without executors claims the 16 running "us/" shards, and the ceiling falls to 8.
    stricter = {"pools": [*POOLS, us], "max_shards_per_executor": 8}
    await fleet.operator.change_policy(NAMESPACE, stricter)
    await tab.page.wait_for_selector("#pools .bad:has-text('16 shards run in another pool until')")
    await tab.page.wait_for_selector("#pools .bad:has-text('1 executor is above a ceiling')")
    assert await text(tab, "#executors td.bad") == "10 of 8"
    await screenshot(tab.page, "misplaced-dark")
    await fleet.operator.change_policy(NAMESPACE, LIMITS)
    await tab.page.wait_for_selector("#executors td.bad", state="detached")
    assert set(await table(tab, "pools")) == {"acme", "batch", "default", "eu"}
    assert tab.errors == []


async def test_a_namespace_without_pools_or_ceilings_shows_neither(window: OpenPage, fleet: Fleet):
    await fleet.operator.create_namespace("plain", kind="open")
    tab = await window(f"{fleet.nodes.urls[0]}/#ns={NAMESPACE}")
    await tab.page.wait_for_selector("#pools-card")
    await tab.page.select_option("#namespace", "plain")
    await tab.page.wait_for_selector("#pools-card", state="hidden")
    await tab.page.wait_for_selector("#capacity-text:has-text('Set balancer.high_mark')")
    assert "pool" not in (await text(tab, "main")).lower()
    assert "Memory" not in await text(tab, "main")
    assert tab.errors == []
