"""Slow, failing and hung requests are on the first screen, and their rows are easy to follow."""

import random

import pytest_asyncio

from tests.api.client import namespace_name, ready_node_and_client
from tests.api.reported_requests import ReportingFleet, recent, tenants
from tests.browser.page import (
    BROWSER_MARKS,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_for_refresh,
    wait_until_live,
)

pytestmark = BROWSER_MARKS


@pytest_asyncio.fixture(loop_scope="session")
async def fleet():
    async with ready_node_and_client() as (_, api):
        yield await ReportingFleet.create(api)


async def open_with(open_tab, fleet, figures):
    await fleet.report(figures)
    tab = await open_tab(f"{fleet.api.base_url}/#ns={namespace_name(fleet.path)}", height=700)
    await wait_until_live(tab)
    return tab


async def first_screen(tab):
    texts = await tab.page.locator(".tile, .card li").evaluate_all(
        "all => all.filter(one => one.getBoundingClientRect().bottom < innerHeight"
        " && one.checkVisibility()).map(one => one.innerText)"
    )
    return " ".join(" ".join(texts).split())


async def test_a_slow_host_is_one_finding_and_a_slow_tenant_another(
    open_tab, fleet, save_screenshot
):
    failing = recent(60, 1.0, errors=2, error="<b>no table</b>")
    figures = {"e1-07": recent(60, 0.8), "e3": recent(60, 1.0), "e3-02": recent(60, 1.2)}
    tab = await open_with(open_tab, fleet, figures | {"e3-05": failing})
    await save_screenshot(tab.page, "slow-host")
    assert "e1-07" in await read_table(tab, "requests")
    screen = await first_screen(tab)
    assert "Host h3 (e3) is slow for many shards: 1.0 s where others take 6.00 ms" in screen
    assert "Shard e1-07 on e1 is slow: 800 ms" in screen
    assert "2 active, 1 slow" in screen
    assert "Only the ten" in await read_text(tab, "#requests-cut")

    await tab.page.click("#findings button:text-is('e3')")
    assert "e3-02 1.2 s" in await read_text(tab, "[data-key='Slowest shards'] li")
    failing = await read_text(tab, "[data-key='Most failing shards'] li")
    assert failing == "e3-05 2 (3.3 %): <b>no table</b>"
    await save_screenshot(tab.page, "slow-executor")
    assert tab.errors == []


async def test_the_first_screen_has_the_rate_errors_and_latency(open_tab, fleet, save_screenshot):
    failing = recent(100, 0.006, errors=97, error="OperationalError: " + "too long " * 40)
    tab = await open_with(open_tab, fleet, dict.fromkeys(fleet.hosts, failing))
    await save_screenshot(tab.page, "failing-requests")
    screen = await first_screen(tab)
    assert "Requests 75.0/s 97 % fail, mean 6.00 ms" in screen
    assert "3 with errors" in screen
    assert "OperationalError" in screen
    await tab.page.set_viewport_size({"width": 380, "height": 700})
    await wait_for_refresh(tab)
    assert await find_overflowing_elements(tab) == []


async def test_a_hung_tenant_comes_first_until_its_repair(open_tab, fleet, save_screenshot):
    hung = recent(3, 40.0, running=3, errors=2, error="no answer within 30 s")
    tab = await open_with(open_tab, fleet, {"e1-00": recent(60, 0.8), "e2-09": hung})
    await save_screenshot(tab.page, "hung-tenant")
    first = await read_text(tab, "#findings li")
    assert first.startswith("Shard e2-09 on e2 is slow and failing")
    assert "3 requests still running, for up to 40 s" in first
    await fleet.report()
    await tab.page.wait_for_selector("#findings-card", state="hidden")


async def test_rows_keep_their_places_until_a_difference_matters(open_tab, fleet):
    rng = random.Random(1)

    def about_equal():
        slow = {key: recent(60, rng.uniform(0.3, 0.33)) for key in keys[:12]}
        return slow | {key: recent(60, 0.006, errors=rng.randint(20, 30)) for key in keys[12:]}

    keys = [tenants(name)[number] for number in range(5) for name in fleet.hosts]
    tab = await open_with(open_tab, fleet, about_equal())
    before = [*await read_table(tab, "requests")]
    for _ in range(2):
        await fleet.report(about_equal())
        await wait_for_refresh(tab)
        assert [*await read_table(tab, "requests")] == before
    await fleet.report(about_equal() | {before[-1]: recent(60, 2.0)})
    await tab.page.wait_for_selector(f"#requests tr:nth-child(4):has-text('{before[-1]}')")
