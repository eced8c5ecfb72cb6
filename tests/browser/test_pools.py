"""How the dashboard shows pools, ceilings and the shards that wait for room, in Chromium.

The tests share a real cluster with four pools:

- `eu` has 17 shards. Its two executors have ceilings of 10 and 4 shards, so 3 shards wait.
- `acme` has one shard and no executor, so that shard waits too.
- `batch` has 2 shards and no executor, but lets its shards run anywhere.
- The default pool has three executors. They run the 16 `us` shards and the 2 of `batch`.

The key of the shard of `acme`, and one zone's name, contain HTML that the page must show as text.
Every shard counts as 100 units of memory.

`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. `read_table(tab, id)` returns a table as `{first cell: {heading: text}}`. `axe_source` is
the script of the accessibility checker axe-core. Tabs that run it bypass the page's Content
Security Policy.
"""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from tests.browser.cluster import NAMESPACE, POLICY, Cluster, running_cluster, running_executors
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    OpenTab,
    SaveScreenshot,
    find_accessibility_violations,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_until_live,
)
from tests.waiting import until

pytestmark = BROWSER_MARKS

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
KEYS = [
    *(f"eu/{number}" for number in range(17)),
    *(f"us/{number}" for number in range(16)),
    *(f"batch/{number}" for number in range(2)),
    HTML_KEY,
]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster in which `acme` and `batch` have no executor, and `eu` lacks room for 3 shards."""
    async with running_cluster(tmp_path_factory.mktemp("pools")) as cluster:
        await cluster.create_namespace(NAMESPACE, POLICY | LIMITS, kind="open")
        options_by_name = {name: {"host": name, **options} for name, options in EXECUTORS.items()}
        async with running_executors(cluster, options_by_name):
            try:
                await cluster.operator.declare_shards(NAMESPACE, KEYS)
                await until(lambda: _only_shards_without_room_are_vacant(cluster), TIMEOUT_S)
                yield cluster
            finally:
                await cluster.operator.change_policy(NAMESPACE, {"pools": []})


async def _only_shards_without_room_are_vacant(cluster: Cluster) -> bool:
    body = await cluster.get_json(f"/v1/namespaces/{NAMESPACE}/balance/placement")
    # Three shards of `eu` and the one of `acme` cannot be placed.
    return bool(body["vacant"] == 4 and body["unmeasured"] == 0)


async def test_pools_show_waiting_shards_with_their_reason(
    open_tab: OpenTab, cluster: Cluster, save_screenshot: SaveScreenshot
):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    pools = await read_table(tab, "pools")
    # "Available" counts the executors that accept shards, and "Waiting" the shards without room.
    # "Needed" is the number of executors that the pool's shards require. The default pool has 18
    # shards at 10 per executor. `eu` needs one more than it has, because both of its own are full.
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
    assert await read_text(tab, "#tile-shards-more") == "4 unassigned (4 without room)"
    assert HTML_KEY in await read_text(tab, "#holds")
    # The capacity estimates gain a "Waiting" column, and simulate the loss of the largest zone.
    await tab.page.wait_for_selector("#capacity-waiting")
    # That zone runs 18 shards, and 4 wait already.
    assert f"Without the largest zone, {HTML_ZONE}, 22 shards would wait" in await read_text(
        tab, "#capacity-text"
    )
    await save_screenshot(tab.page, "pools-light")

    await tab.page.click("#pools tr:first-child button")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert await read_text(tab, "#detail-title") == f"Shard {HTML_KEY}"
    assert "no executor of pool 'acme' accepts shards" in await read_text(tab, "#detail-body")
    assert "Pool\nacme" in await read_text(tab, "#detail .facts")
    # The HTML in the key and the zone created no element. The only match is the logo.
    assert await tab.page.locator("img, b").count() == 1
    assert tab.errors == []


async def test_executors_show_their_pool_and_ceilings(
    open_tab: OpenTab, cluster: Cluster, save_screenshot: SaveScreenshot
):
    tab = await open_tab(cluster.nodes.urls[1], width=420)
    await wait_until_live(tab)
    await tab.page.fill("#executors-filter", "default")
    assert set(await read_table(tab, "executors")) == {"us-a", "us-b", "us-c"}
    await tab.page.fill("#executors-filter", "")
    row = (await read_table(tab, "executors"))["eu-b"]
    assert (row["Pool"], row["Shards"], row["Memory"]) == ("eu", "4 of 4", "400 of 2,000")
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowRight")
    assert " in pool default — " in await read_text(tab, "#map-readout")
    assert await find_overflowing_elements(tab) == []
    await save_screenshot(tab.page, "pools-narrow")
    await tab.page.click("#executors button:text-is('eu-b')")
    await tab.page.wait_for_selector("#detail[open] .facts")
    facts = await read_text(tab, "#detail .facts")
    assert all(part in facts for part in ("Pool\neu", "Shard ceiling\n4", "Memory\n400 of 2,000"))
    assert tab.errors == []


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_pools_are_accessible(
    open_tab: OpenTab, cluster: Cluster, axe_source: str, *, dark: bool
):
    tab = await open_tab(cluster.nodes.urls[0], dark=dark, bypass_csp=True)
    await wait_until_live(tab)
    await tab.page.evaluate(axe_source)
    assert await find_accessibility_violations(tab) == []


async def test_misplaced_shards_are_shown_until_the_rule_is_removed(
    open_tab: OpenTab, cluster: Cluster, save_screenshot: SaveScreenshot
):
    tab = await open_tab(cluster.nodes.urls[2], dark=True)
    await wait_until_live(tab)
    us = {"name": "us", "prefixes": ["us/"], "zones": ["nowhere"]}
    # The 16 running "us/" shards now belong to a new pool without executors, and the ceiling falls
    # to 8.
    stricter = {"pools": [*POOLS, us], "max_shards_per_executor": 8}
    await cluster.operator.change_policy(NAMESPACE, stricter)
    await tab.page.wait_for_selector("#pools .bad:has-text('16 shards run in another pool until')")
    await tab.page.wait_for_selector("#pools .bad:has-text('1 executor is above a ceiling')")
    # eu-a still runs 10 shards, because no other executor of its pool has room.
    assert await read_text(tab, "#executors td.bad") == "10 of 8"
    await save_screenshot(tab.page, "misplaced-dark")
    await cluster.operator.change_policy(NAMESPACE, LIMITS)
    await tab.page.wait_for_selector("#executors td.bad", state="detached")
    assert set(await read_table(tab, "pools")) == {"acme", "batch", "default", "eu"}
    assert tab.errors == []


async def test_a_namespace_without_pools_or_ceilings_shows_neither(
    open_tab: OpenTab, cluster: Cluster
):
    await cluster.operator.create_namespace("plain", kind="open")
    tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}")
    await tab.page.wait_for_selector("#pools-card")
    await tab.page.select_option("#namespace", "plain")
    await tab.page.wait_for_selector("#pools-card", state="hidden")
    # Wait for the capacity text of "plain", which has no high mark, to replace the earlier text.
    await tab.page.wait_for_selector("#capacity-text:has-text('Set balancer.high_mark')")
    assert "pool" not in (await read_text(tab, "main")).lower()
    assert "Memory" not in await read_text(tab, "main")
    assert tab.errors == []
