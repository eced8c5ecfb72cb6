"""What the person on call needs from the dashboard: the recent load, links, and older events."""

import itertools
import re
from dataclasses import replace

import pytest
import pytest_asyncio

from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.events import EVENTS_MAX, Event, EventKind, EventRing
from tests.api.client import namespace_name, ready_node_and_client
from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads
from tests.browser.page import (
    BROWSER_MARKS,
    read_table,
    read_text,
    wait_for_script,
    wait_until_live,
)

pytestmark = BROWSER_MARKS

KEY = "acme & co/#1+ü=%20<b>"


@pytest_asyncio.fixture(loop_scope="session")
async def site():
    async with ready_node_and_client() as (node, api):
        path = await create_namespace_with_pinned_loads(api, {"e1": {KEY: 0.6}}, capacity=2.0)
        yield node, api, path, f"{api.base_url}/#ns={namespace_name(path)}"


async def test_the_recent_utilisation_is_beside_the_mean(open_tab, site, save_screenshot):
    _, api, path, url = site
    shards = await build_shard_report(api, path, {KEY: 2.4})
    for sequence in range(3, 30):
        await api.heartbeat(path, "e1", sequence=sequence, shards=shards, capacity=2.0)
    mean = (await api.get(f"{path}/executors/e1")).body["utilisation"]
    tab = await open_tab(url)
    await wait_until_live(tab)
    row = (await read_table(tab, "executors"))["e1"]
    assert row["Recent utilisation"] == "120.0 %"
    assert float(row["Mean utilisation"].removesuffix(" %")) == pytest.approx(100 * mean, abs=1)
    assert await tab.page.locator("#executors .recent.bad").count() == 1
    await save_screenshot(tab.page, "recent")


async def test_the_link_of_a_shard_opens_it(open_tab, site, save_screenshot):
    *_, url = site
    tab = await open_tab(url)
    await tab.page.click("#heaviest button")
    link = await read_text(tab, "#detail-link code")
    assert link == tab.page.url
    await tab.page.keyboard.press("Escape")
    await wait_for_script(tab, "url => location.href === url", url)
    await tab.page.goto(link)  # pasted into the same tab, which does not load the page again
    for one in (tab, await open_tab(link)):
        await one.page.wait_for_selector("#detail[open] dd:text-is('e1')")
        assert await read_text(one, "#detail-title") == f"Shard {KEY}"
        assert one.errors == []
    await save_screenshot(tab.page, "link")


@pytest.mark.parametrize("moves", [1500, EVENTS_MAX + 500])
async def test_moves_are_unknown_until_their_events_are_loaded(
    open_tab, site, save_screenshot, moves
):
    node, _, path, url = site
    namespace = node.store.state.namespaces[namespace_name(path)]
    now_ms, ring = next(iter(namespace.events)).at_ms, EventRing()
    began_ms, ids = now_ms - 600_000, itertools.count(1)
    ring.load([Event(id=next(ids), at_ms=began_ms, kind=EventKind.BALANCER_RESUMED, by="ops")])
    # Seven events share each time, so a page ends among them.
    times = (began_ms + number // 7 * 7 * 600_000 // moves for number in range(moves))
    ring.load(Event(id=next(ids), at_ms=at, kind=EventKind.HANDOFF_FINISHED) for at in times)
    namespace.events = ring
    point = {
        "hottest": 0.3,
        "mean": 0.3,
        "coldest": 0.3,
        "spread": 0.0,
        "best_possible": 0.3,
        "static_hash": 0.3,
        "executors": 1,
    }
    past = tuple(BalancePoint(at_ms=at, **point) for at in range(began_ms, now_ms, 60_000))
    namespace.saved_loads = replace(namespace.saved_loads, past=past)
    tab = await open_tab(url)
    await wait_until_live(tab)
    kept = min(moves, EVENTS_MAX)
    await tab.page.wait_for_selector("#chart .unknown-moves:has-text('unknown')")
    await tab.page.wait_for_selector("#chart-older")
    await save_screenshot(tab.page, "unknown-moves")
    await tab.page.click("#events-older")
    assert await tab.page.locator("#events tr").count() == 240
    await tab.page.select_option("#events-kind", "actions")

    async def shown_moves():
        return re.search(r"with ([\d,]+) moves", await tab.page.text_content("#chart-text"))[1]

    # Each button loads a page.
    for button in ["#chart-older", *["#events-older"] * (kept // 1000 - 1)]:
        text = f"with {await shown_moves()} moves"
        await tab.page.click(button)
        await wait_for_script(
            tab, "text => !document.querySelector('#chart-text').textContent.includes(text)", text
        )
    assert await shown_moves() == f"{kept:,}"
    assert "by ops" in await read_text(tab, "#events")
    assert await tab.page.locator("#events-older:visible, #chart-older:visible").count() == 0
    # The node has dropped the first moves, although it still has an older event.
    assert await tab.page.locator("#chart .unknown-moves").count() == (moves > kept)
    assert tab.errors == []
