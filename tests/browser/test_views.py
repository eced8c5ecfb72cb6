"""How the dashboard lays out and draws a namespace in Chromium, on one real node.

The tests cover labels, utilisation bars, colours, sorting, narrow screens and right-to-left keys.
`#map` is the canvas with one column per executor. `LOADS` gives each executor's shards, which are
pinned to it, and their loads. With a capacity of 2, the utilisation of `e1` is 0.7 / 2 = 0.35.
`high_mark` is the policy's highest acceptable utilisation.

`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. `read_table(tab, id)` returns a table as `{first cell: {heading: text}}`. `axe_source` is
the script of the accessibility checker axe-core. Tabs that run it bypass the page's Content
Security Policy.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from shard_coordinator import Operator
from tests.api.client import (
    ApiClient,
    namespace_name,
    ready_node_and_client,
)
from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads
from tests.browser.page import (
    BROWSER_MARKS,
    OpenTab,
    SaveScreenshot,
    Tab,
    find_accessibility_violations,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_for_capacity_table,
    wait_for_script,
    wait_until_live,
)
from tests.waiting import until

pytestmark = BROWSER_MARKS

HEBREW, ARABIC = "שלום עולם", "مرحبا"
BIDI_OVERRIDE_KEY = "a\N{POP DIRECTIONAL ISOLATE}\N{RIGHT-TO-LEFT OVERRIDE}bcd"
LONG_KEY = "tenant/" + "0123456789" * 24
LONG_NAME = "worker-7d9f8c6b5-in-a-deployment-with-a-long-name-x2k4q"
LOADS = {
    "e1": {"k10": 0.5, "k9": 0.15, HEBREW: 0.05},
    "e2": {ARABIC: 0.3, BIDI_OVERRIDE_KEY: 0.1},
    LONG_NAME: {LONG_KEY: 0.2},
    "old": {},
}


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def api() -> AsyncIterator[ApiClient]:
    async with ready_node_and_client() as (_, client):
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def url(api: ApiClient) -> str:
    """The page of a namespace with `LOADS`, capacities of 2, and `old` drained.

    The drain's reason has a number after right-to-left text, which the page must keep in order.
    """
    name = namespace_name(await create_namespace_with_pinned_loads(api, LOADS, capacity=2.0))
    async with Operator(api.base_url) as operator:
        await operator.drain_executor(name, "old", reason=f"{HEBREW} 42")
    return f"{api.base_url}/#ns={name}"


async def open_dashboard(open_tab: OpenTab, url: str, **options) -> Tab:
    tab = await open_tab(url, **options)
    await wait_until_live(tab)
    await wait_for_capacity_table(tab)
    return tab


async def read_bar_widths(tab: Tab) -> list[str]:
    return await tab.page.locator("#executors .mean .bar:visible > span").evaluate_all(
        "bars => bars.map(bar => bar.style.width)"
    )


async def test_map_labels_show_name_and_utilisation_and_are_centered_at_any_width(
    open_tab: OpenTab, url: str
):
    tab = await open_dashboard(open_tab, url)
    names = tab.page.locator("#map-names li")
    assert await names.all_text_contents() == [
        "e1 35.0 %",
        "e2 20.0 %",
        "worker-7d9f…g-name-x2k4q 10.0 %",
        "old drained",
    ]
    for width in (1360, 360):
        # On the narrow screen, the labels turn vertical.
        await tab.page.set_viewport_size({"width": width, "height": 800})
        await wait_for_script(
            tab,
            "narrow => document.querySelector('#map-names').matches('.vertical') === narrow",
            width == 360,
        )
        canvas = await tab.page.locator("#map").bounding_box()
        column_width = canvas["width"] / len(LOADS)
        for index, name in enumerate(await names.all()):
            box = await name.bounding_box()
            assert box["width"] <= column_width
            middle = box["x"] + box["width"] / 2 - canvas["x"]
            assert middle == pytest.approx((index + 0.5) * column_width, abs=3)


@pytest.mark.parametrize(
    ("capacity", "high_mark", "loads", "widths", "warnings"),
    [
        (2.0, None, [0.7, 0.2], ["35%", "10%"], 0),
        (2.0, 0.3, [0.7, 0.2], ["35%", "10%"], 1),
        (2.0, None, [3.0, 1.0], ["100%", "50%"], 1),
        (None, 500.0, [400.0, 50.0], ["80%", "10%"], 0),
        (None, None, [400.0, 50.0], [], 0),
    ],
    ids=["capacity", "above the high mark", "overloaded", "only a high mark", "no capacity"],
)
async def test_bars_are_scaled_to_capacity(
    open_tab: OpenTab, api: ApiClient, *, capacity, high_mark, loads, widths, warnings
):
    """A full bar is the capacity, or else `high_mark`. Without either, there are no bars.

    `warnings` counts the bars that are marked for exceeding `high_mark` or the capacity.
    """
    shards = {f"e{number}": {f"k{number}": load} for number, load in enumerate(loads)}
    ns_path = await create_namespace_with_pinned_loads(api, shards, capacity, high_mark=high_mark)
    name = namespace_name(ns_path)
    tab = await open_dashboard(open_tab, f"{api.base_url}/#ns={name}")
    assert await read_bar_widths(tab) == widths
    assert await tab.page.locator("#executors .mean.bad").count() == warnings


@pytest.mark.parametrize(
    ("capacity", "high_mark", "load", "shown_load", "utilisation"),
    [
        (0.5, None, 0.00072, "0.000720", "0.14 %"),
        (2.0, 0.8, 1e-8, "<0.000001", "<0.01 %"),
        (None, 500.0, 400.0, "400", "400"),
        (None, None, 12_345.0, "12,345", "12,345"),
    ],
)
async def test_utilisations_are_percentages_of_a_known_capacity_and_loads_are_decimals(
    open_tab: OpenTab, api: ApiClient, *, capacity, high_mark, load, shown_load, utilisation
):
    shards = {"e1": {"k": load}}
    path = await create_namespace_with_pinned_loads(api, shards, capacity, high_mark=high_mark)
    tab = await open_dashboard(open_tab, f"{api.base_url}/#ns={namespace_name(path)}&executor=e1")
    assert (await read_table(tab, "executors"))["e1"]["Mean load"] == shown_load
    assert (await read_table(tab, "capacity"))["1"]["Mean"] == utilisation
    assert await read_text(tab, "#now-hottest") == utilisation
    assert ("%" in await tab.page.text_content("#chart .axis")) == (capacity is not None)
    await tab.page.wait_for_selector(f"#detail dd:text-is('{utilisation}')")


async def test_the_page_claims_nothing_about_data_that_is_still_loading(
    open_tab: OpenTab, api: ApiClient
):
    path = await create_namespace_with_pinned_loads(api, {"e1": {}})
    may_respond = asyncio.Event()

    async def delay(route):
        await may_respond.wait()
        await route.continue_()

    tab = await open_tab("about:blank")
    await tab.page.route("**/v1/namespaces/*/**", delay)
    await tab.page.goto(f"{api.base_url}/#ns={namespace_name(path)}")
    await tab.page.wait_for_selector("#chart text:text-is('No data yet.')")
    text = await read_text(tab, "#fleet")
    for claim in ("No shard has an owner", "No active drains", "No matching events"):
        assert claim not in text
    may_respond.set()
    await tab.page.wait_for_selector("#chart text:text-is('No shard has an owner.')")
    await tab.page.wait_for_selector("#drains-none")


# Reads a pixel in the middle of the last of the four columns, that of the drained executor.
LAST_COLUMN_COLOUR = """canvas => [...canvas.getContext("2d")
  .getImageData(canvas.width * 7 / 8, canvas.height * 0.9, 1, 1).data].slice(0, 3)"""


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_a_drained_executor_has_its_own_colour_in_its_badge_and_on_the_map(
    open_tab: OpenTab, url: str, save_screenshot: SaveScreenshot, *, dark: bool
):
    tab = await open_dashboard(open_tab, url, dark=dark)
    colours = dict(
        await tab.page.locator(".badge").evaluate_all(
            "all => all.map(one => [one.textContent, getComputedStyle(one).color])"
        )
    )
    drained = colours.pop("drained")
    assert "active" in colours
    assert drained not in colours.values()
    expected = [int(part) for part in drained.removeprefix("rgb(").rstrip(")").split(",")]
    drawn = await tab.page.locator("#map").evaluate(LAST_COLUMN_COLOUR)
    assert drawn == pytest.approx(expected, abs=8)  # the tint's transparency rounds the colour
    await save_screenshot(tab.page, f"views-{'dark' if dark else 'light'}")


async def test_a_drained_executor_can_be_selected_on_the_map(open_tab: OpenTab, url: str):
    tab = await open_dashboard(open_tab, url)
    await tab.page.focus("#map")
    # Move to the last column, that of the drained executor.
    for _ in LOADS:
        await tab.page.keyboard.press("ArrowRight")
    assert await read_text(tab, "#map-readout") == "old — utilisation 0 %, 0 shards, drained"
    await tab.page.keyboard.press("Enter")
    assert await read_text(tab, "#detail-title") == "Executor old"


async def test_heaviest_shards_are_sortable(open_tab: OpenTab, url: str):
    tab = await open_dashboard(open_tab, url)
    rows = await read_table(tab, "heaviest")
    by_load = ["k10", ARABIC, LONG_KEY, "k9", BIDI_OVERRIDE_KEY, HEBREW]
    assert list(rows) == by_load
    # 71 % is the shard's share of its executor's load: 0.5 of 0.7.
    assert list(rows["k10"].values()) == ["k10", "e1", "0.500", "71 %", "pinned"]

    async def sort_by(heading: str) -> tuple[str, list[str]]:
        """Press a column's heading. Return the direction and the order of the keys."""
        await tab.page.press(f"#heaviest-card th button:text-is('{heading}')", "Enter")
        assert await read_text(tab, "th[aria-sort]") == heading
        order = await tab.page.get_attribute("th[aria-sort]", "aria-sort")
        return order, list(await read_table(tab, "heaviest"))

    assert await sort_by("Load") == ("ascending", by_load[::-1])
    by_share = [LONG_KEY, ARABIC, "k10", BIDI_OVERRIDE_KEY, "k9", HEBREW]
    assert await sort_by("Share of executor") == ("descending", by_share)
    by_key = [BIDI_OVERRIDE_KEY, "k9", "k10", LONG_KEY, HEBREW, ARABIC]
    assert await sort_by("Shard") == ("ascending", by_key)
    # The order survives a refresh.
    for _ in range(2):  # the second request follows the rendering of the first
        await tab.page.wait_for_event("response", lambda response: "placement" in response.url)
    assert list(await read_table(tab, "heaviest")) == by_key
    await tab.page.click("#heaviest tr:last-child button")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert await read_text(tab, "#detail-title") == f"Shard {ARABIC}"
    assert tab.errors == []


@pytest.mark.parametrize("width", [320, 390, 768, 900, 1360])
async def test_no_value_needs_sideways_scrolling(
    open_tab: OpenTab, url: str, save_screenshot: SaveScreenshot, width: int
):
    tab = await open_dashboard(open_tab, url, width=width)
    await tab.page.click("#chart-table summary")
    await tab.page.wait_for_selector("#chart-rows tr")
    assert await find_overflowing_elements(tab) == []
    if width < 860:  # narrow tables label each cell instead of each column
        label = await tab.page.locator("#executors .meter").first.evaluate(
            "cell => getComputedStyle(cell, '::before').content"
        )
        assert "Recent utilisation" in label
    await save_screenshot(tab.page, f"views-{width}")
    await tab.page.click("#heaviest button:has-text('tenant/')")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert await find_overflowing_elements(tab) == []


async def test_narrow_page_is_accessible(open_tab: OpenTab, url: str, axe_source: str):
    tab = await open_dashboard(open_tab, url, width=390, bypass_csp=True)
    await tab.page.evaluate(axe_source)
    assert await find_accessibility_violations(tab) == []


FIND_REORDERED_TEXT = r"""() => {
  // Skip text that has only left-to-right letters (those below Hebrew), punctuation and "→".
  const mayReorder = /[^\0-\u058f\u2010-\u2027→]/;
  // Printable ASCII, and the first letters of HEBREW and ARABIC.
  const mustRunLeftToRight = /[!-~\u05e9\u0645]/g;
  const found = [], range = document.createRange();
  for (const parent of document.querySelectorAll("td, dd, li, p, h2, code")) {
    if (parent.closest("#map-names") || !mayReorder.test(parent.textContent)) continue;
    const walker = document.createTreeWalker(parent, NodeFilter.SHOW_TEXT);
    let last = null;
    while (walker.nextNode()) {
      for (const { index } of walker.currentNode.data.matchAll(mustRunLeftToRight)) {
        range.setStart(walker.currentNode, index);
        range.setEnd(walker.currentNode, index + 1);
        const box = range.getBoundingClientRect();
        const isOnSameLine = last && Math.abs(box.top - last.top) < 5;
        if (isOnSameLine && box.left < last.left) found.push(parent.textContent);
        last = box;
      }
    }
  }
  return found;
}"""
"""Returns the text of each element in which a character is drawn left of the one before it."""


async def test_right_to_left_keys_do_not_reorder_their_surroundings(
    open_tab: OpenTab, api: ApiClient, url: str, save_screenshot: SaveScreenshot
):
    tab = await open_dashboard(open_tab, url)
    name = url.rpartition("=")[2]
    async with Operator(api.base_url) as operator:
        await operator.pause_balance(name, reason=f"{HEBREW}: 3 - 4")
    await tab.page.wait_for_selector("#tile-balancer-more:has-text('3 - 4')")
    await tab.page.focus("#map")
    # Select the shard with the Hebrew key in the column of `e1`.
    for key in ("ArrowRight", "ArrowUp", "ArrowUp"):
        await tab.page.keyboard.press(key)
    assert HEBREW in await read_text(tab, "#map-readout")
    assert await tab.page.evaluate(FIND_REORDERED_TEXT) == []
    for key in (BIDI_OVERRIDE_KEY, f"{ARABIC}/1/2", HEBREW):
        await tab.page.keyboard.press("Escape")
        await tab.page.fill("#find-key", key)
        await tab.page.press("#find-key", "Enter")
        await tab.page.wait_for_selector("#detail-body :is(.facts, [role=alert])")
        assert await read_text(tab, "#detail-title") == f"Shard {key}"
        assert await tab.page.evaluate(FIND_REORDERED_TEXT) == []
    assert f"shard inspect '{HEBREW}'" in await read_text(tab, "#detail .command code")
    await save_screenshot(tab.page, "right-to-left")
    # The page wraps the invisible override character in a <bdi> element that shows its code.
    displayed = await tab.page.locator("#heaviest bdi[data-code]").last.evaluate(
        "control => getComputedStyle(control, '::before').content"
    )
    assert "u202e" in displayed


async def test_a_drain_and_its_shard_show_the_work_that_they_wait_for(
    open_tab: OpenTab, api: ApiClient
):
    ns_path = await create_namespace_with_pinned_loads(api, {"e1": {"a": 0.1}, "e2": {}})
    await api.post(f"{ns_path}/shards/a/unpin")
    await api.post(f"{ns_path}/executors/e1/drain")
    job = {"count": 3, "oldest_s": 600.0, "what": "POST /<b>7</b>", "left_s": 7200.0}
    await api.heartbeat(ns_path, "e1", sequence=3, waiting={"a": job})
    tab = await open_dashboard(open_tab, f"{api.base_url}/#ns={namespace_name(ns_path)}")
    expected = "POST /<b>7</b> and 2 more (running for 10 min, interrupted in 2 h)"
    await tab.page.locator("#drains li", has_text=f"waiting for a: {expected}").wait_for()
    for table, name in (("events", "a"), ("executors", "e1")):
        await tab.page.locator(f"#{table}").get_by_role("button", name=name).first.click()
        await tab.page.locator("#detail-body", has_text=expected).wait_for()
        await tab.page.click("#detail-close")
    assert tab.errors == []


async def test_a_blocked_drain_is_at_the_top_and_a_finished_one_shows_its_result(
    open_tab: OpenTab, api: ApiClient, save_screenshot: SaveScreenshot
):
    ns_path = await create_namespace_with_pinned_loads(api, {"e1": {"a": 0.1}, "e2": {}})
    await api.post(f"{ns_path}/executors/e1/drain")
    tab = await open_dashboard(open_tab, f"{api.base_url}/#ns={namespace_name(ns_path)}")
    await tab.page.locator("#holds", has_text="executor e1 (pinned) is blocked").wait_for()
    await api.post(f"{ns_path}/shards/a/unpin")
    await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    await tab.page.locator("#drains li", has_text="1 moved, 1 starting").wait_for()
    shards = await build_shard_report(api, ns_path, {"a": 0.1})
    await api.heartbeat(ns_path, "e2", 3, shards=shards, failing={"a": {"count": 2, "for_s": 1}})
    await tab.page.locator("#drains li", has_text="1 moved, 1 failing").wait_for()
    assert await read_text(tab, "#drains .badge") == "drained, shards fail"
    await save_screenshot(tab.page, "drain-fails")
    assert tab.errors == []
