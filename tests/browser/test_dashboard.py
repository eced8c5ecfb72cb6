"""The dashboard in Chromium, compared with the API of real clusters.

`window(url)` opens a browser `tab`; its `page` is Playwright's, and `errors` collects console
errors. The shared `fleet` has three nodes, 6 executors and 90 shards, with balancing off. `#map` is
the canvas that draws each executor's shards, and `#chart` is the history of utilisation.

Its namespace is "flights", with executors "executor-1" to "executor-6" and shards "route-000" to
"route-089". `fleet.get(path)` returns the API's JSON. `text(tab, selector)` reads an element, and
`table(tab, id)` reads a table as {first cell: {heading: text}}. `screenshot` only saves a picture
on request, and checks nothing. `write_tokens_file` writes a tokens file, and `running_nodes` starts
nodes in this process. `axe` is the source of the accessibility checker axe-core.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.conftest import Screenshot
from tests.browser.fleet import (
    LARGE,
    NAMESPACE,
    Fleet,
    RawExecutors,
    cluster,
    executors,
    large_fleet,
)
from tests.browser.page import (
    MARKS,
    OpenPage,
    serious_violations,
    table,
    text,
    wait_for_script,
    wait_until_live,
)
from tests.waiting import until

pytestmark = MARKS

NS = f"/v1/namespaces/{NAMESPACE}"
CONNECTION_ERRORS = ("ERR_CONNECTION", "ERR_EMPTY", "net::ERR")
"""Console errors caused by a killed node."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def fleet(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Fleet]:
    """A shared fleet. Tests must undo their changes."""
    async with cluster(tmp_path_factory.mktemp("fleet")) as fleet, executors(fleet):
        yield fleet


def format_number(value: float) -> str:
    """Match the page's formatting of numbers from 0.001 to 1,000."""
    return "0" if value == 0 else f"{value:#.3g}".rstrip(".")


async def test_values_match_the_api(window: OpenPage, fleet: Fleet, screenshot: Screenshot):
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)

    # The hottest, mean and coldest utilisation. They change, so wait until page and API agree.
    async def is_same() -> bool:
        balance = await fleet.get(f"{NS}/balance")
        displayed = {
            name: await text(tab, f"#now-{name}") for name in ("hottest", "mean", "coldest")
        }
        return displayed == {name: format_number(balance[name]) for name in displayed}

    await until(is_same, 30.0)
    balance = await fleet.get(f"{NS}/balance")
    # The table of executors, and the totals.
    rows = await tab.page.locator("#executors tr").all_inner_texts()
    data = {row.split("\t")[0]: row.split("\t") for row in rows}
    assert set(data) == {item["executor"] for item in balance["executors"]}
    for item in balance["executors"]:
        assert int(data[item["executor"]][5]) == item["shards"]  # the Shards column
    assert await text(tab, "#tile-shards") == "90"
    assert await text(tab, "#tile-executors") == "6"
    # The leader, and the table of nodes.
    status = await fleet.get("/v1/cluster")
    assert await text(tab, "#tile-leader") == status["leader"]
    nodes = await tab.page.locator("#nodes tr").all_inner_texts()
    assert [item.split("\t")[0].removesuffix(" (connected)") for item in nodes] == [
        "n1",
        "n2",
        "n3",
    ]
    # The map's description for screen readers names the hottest executor.
    cells = await tab.page.get_attribute("#map", "aria-label")
    assert balance["hottest_executor"] in (cells or "")
    await wait_for_script(tab, "document.querySelectorAll('#capacity tr').length > 0")
    assert tab.errors == []
    # This namespace has no pools or ceilings, so their parts of the page are hidden.
    for name in ("pools-card", "executors-pool", "executors-memory", "capacity-waiting"):
        assert await tab.page.is_hidden(f"#{name}")
    await screenshot(tab.page, "small-light")


async def test_a_move_arrives_by_long_poll(window: OpenPage, fleet: Fleet):
    tab = await window(fleet.nodes.urls[1])
    await wait_until_live(tab)
    await tab.page.wait_for_selector("#events tr")
    # Leave every request but the long poll unanswered, so that only it can deliver the move.
    await tab.page.route(lambda url: "wait=" not in url, lambda _: None)
    shard = await fleet.operator.shard(NAMESPACE, "route-001")
    target = "executor-1" if shard.executor != "executor-1" else "executor-2"
    await fleet.operator.move_shard(NAMESPACE, "route-001", to=target, reason="to see it")
    displayed = f"route-001: {shard.executor} → {target}"
    await tab.page.wait_for_selector(f"#tile-move-more:text-is('{displayed}')")
    assert tab.errors == []


async def test_drain_shows_progress_author_and_reason(window: OpenPage, fleet: Fleet):
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)
    await fleet.operator.drain_executor(NAMESPACE, "executor-4", reason="new kernel")
    await wait_for_script(
        tab, "document.querySelector('#drains .badge')?.textContent === 'drained'"
    )
    (drain,) = (await fleet.get(f"{NS}/drains"))["drains"]
    data = await text(tab, "#drains li")
    assert "executor executor-4" in data
    assert f"0 shards left, {drain['shards_moved']} moved" in data
    assert "new kernel" in data
    assert drain["by"] in data
    await fleet.operator.undrain_executor(NAMESPACE, "executor-4")
    await tab.page.wait_for_selector("#drains-none:not([hidden])")
    assert tab.errors == []


async def test_holds_show_their_remedy_and_clear(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    async with cluster(tmp_path) as fleet, executors(fleet, lease_ttl_s=10.0):
        tab = await window(fleet.nodes.urls[0])
        await wait_until_live(tab)
        # Balancing is off. The page shows that hold with the command that ends it, but not as a
        # fault.
        (hold,) = (await fleet.get(f"{NS}/balance/placement"))["holds"]
        assert hold["message"] in await text(tab, "#holds li")
        command = f"shardctl namespace update {NAMESPACE} --set balancer.mode=on"
        assert await text(tab, "#holds code") == command
        assert await tab.page.locator("#holds .bad").count() == 0
        await fleet.operator.change_policy(NAMESPACE, {"balancer": {"mode": "on"}})
        await tab.page.wait_for_selector("#holds-card", state="hidden")

        # Six of twelve executors stop heartbeating: a mass failure.
        async with aiohttp.ClientSession() as session:
            silent = RawExecutors(session, f"{fleet.nodes.urls[0]}{NS}/executors")
            await silent.heartbeat_all([f"silent-{number}" for number in range(6)], joining=True)
        await tab.page.wait_for_selector("#holds .bad:has-text('6 of 12')")
        assert "mass-failure proceed" in await text(tab, "#holds .bad code")
        await tab.page.wait_for_selector("#banner:has-text('Mass failure in flights')")
        await tab.page.wait_for_selector("#tile-executors-more:text-is('6 active, 6 silent')")
        await tab.page.wait_for_selector("#tile-balancer:text-is('waiting')")
        await screenshot(tab.page, "holds-light")
        assert tab.errors == []


async def test_history_survives_a_reload(window: OpenPage, fleet: Fleet):
    async def has_history() -> bool:
        return len((await fleet.get(f"{NS}/balance/series"))["points"]) > 1

    await until(has_history, 60.0)
    tab = await window(fleet.nodes.urls[2])
    await wait_until_live(tab)
    started_at = time.time()
    data = (await fleet.get(f"{NS}/balance/series"))["points"]
    await tab.page.reload()
    await wait_until_live(tab)
    await tab.page.click("#chart-table summary")
    await wait_for_script(tab, "document.querySelectorAll('#chart-rows tr').length > 2")
    line = await tab.page.get_attribute("path.line.hottest", "d")
    assert line is not None
    # The SVG path has one M or L command per point. The first point predates the reload.
    assert len(re.findall(r"[ML]", line)) >= len(data) - 1
    first = time.strptime(data[0]["at"][:19], "%Y-%m-%dT%H:%M:%S")
    assert time.mktime(first) - time.timezone < started_at
    assert tab.errors == []


async def test_request_rate_is_bounded(window: OpenPage, fleet: Fleet):
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)
    requested: list[str] = []
    tab.page.on("request", lambda request: requested.append(request.url.partition("/v1/")[2]))
    started_at = time.monotonic()
    await asyncio.sleep(10.0)
    # Three requests every 2 s, three every 5 s, and the rest less often.
    # That is a little over two requests per second, and the limit is four.
    assert len(requested) < 4 * (time.monotonic() - started_at), requested
    assert len([item for item in requested if "wait=" in item]) <= 2  # long polls
    # The page never downloads the list of shards.
    assert not any("/shards" in item for item in requested)


async def test_the_map_chart_search_and_all_controls_work_by_keyboard(
    window: OpenPage, fleet: Fleet, screenshot: Screenshot
):
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)
    # Arrow keys move through the map, and Enter opens the selected shard's details.
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowRight")
    first = await text(tab, "#map-readout")
    assert "executor-" in first
    await tab.page.keyboard.press("ArrowRight")
    assert await text(tab, "#map-readout") != first
    await tab.page.keyboard.press("Enter")
    await tab.page.wait_for_selector("#detail[open] .facts")
    title = await text(tab, "#detail-title")
    assert re.fullmatch(r"Shard route-\d{3}", title)
    body = await text(tab, "#detail-body")
    assert "Why here:" in body
    assert f"shardctl -n {NAMESPACE} shard inspect {title.removeprefix('Shard ')}" in body
    await screenshot(tab.page, "shard-light")
    await tab.page.keyboard.press("Escape")
    assert not await tab.page.is_visible("#detail")
    # Arrow keys also read values from the chart.
    await tab.page.focus("#chart")
    await tab.page.keyboard.press("ArrowLeft")
    assert "hottest" in await text(tab, "#chart-readout")
    # A search for an unknown key opens an error.
    await tab.page.fill("#find-key", "no-such-shard")
    await tab.page.press("#find-key", "Enter")
    await tab.page.wait_for_selector("#detail[open] [role=alert]")
    assert "no-such-shard" in await text(tab, "#detail-body")
    await tab.page.keyboard.press("Escape")
    # Every control is reachable with Tab.
    await tab.page.focus(".skip")
    await tab.page.evaluate(
        "window.reached = []; addEventListener('focusin', event => reached.push(event.target.id))"
    )
    for _ in range(140):  # enough to pass every control
        await tab.page.keyboard.press("Tab")
    reached = await tab.page.evaluate("reached")
    for name in ("namespace", "chart", "map", "find-key", "executors-filter", "events-kind"):
        assert name in reached
    assert tab.errors_except("404") == []  # from the search for no-such-shard


async def test_html_in_a_shard_key_is_shown_as_text(window: OpenPage, fleet: Fleet):
    name = "<img src=x onerror=document.title='owned'>"
    await fleet.operator.declare_shards(NAMESPACE, [name])
    await fleet.operator.drain_shard(NAMESPACE, name, reason="<b>&amp; why</b>")
    tab = await window(fleet.nodes.urls[0])
    await wait_until_live(tab)
    await wait_for_script(
        tab, "name => document.querySelector('#events').textContent.includes(name)", name
    )
    await tab.page.fill("#find-key", name)
    await tab.page.press("#find-key", "Enter")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert name in await text(tab, "#detail-title")
    assert await tab.page.locator("img").count() == 1  # the logo
    assert "owned" not in await tab.page.title()
    assert tab.errors == []
    await fleet.operator.retire_shard(NAMESPACE, name)


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_axe_finds_no_serious_violations(
    window: OpenPage, fleet: Fleet, axe: str, screenshot: Screenshot, *, dark: bool
):
    tab = await window(fleet.nodes.urls[0], dark=dark, bypass_csp=True)
    await wait_until_live(tab)
    await wait_for_script(tab, "document.querySelectorAll('#capacity tr').length > 0")
    await screenshot(tab.page, f"small-{'dark' if dark else 'light'}")
    await tab.page.evaluate(axe)
    for with_dialog in (False, True):
        if with_dialog:
            await tab.page.focus("#map")
            await tab.page.keyboard.press("ArrowRight")
            await tab.page.keyboard.press("Enter")
            await tab.page.wait_for_selector("#detail[open] .facts")
        assert await serious_violations(tab) == []


async def test_failover_to_another_node_and_total_outage(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    async with cluster(tmp_path) as fleet, executors(fleet, count=4, shards=40):
        # Kill the node that served the page. The page marks it unreachable and connects to another.
        stopped = await fleet.follower()
        tab = await window(fleet.nodes.api_urls[stopped])
        await wait_until_live(tab)
        await wait_for_script(tab, "document.querySelectorAll('#nodes tr').length === 3")
        await fleet.nodes.kill(stopped)
        await wait_for_script(
            tab,
            "node => document.querySelector(`#nodes tr[data-node=${node}] .badge`)?.textContent"
            " === 'unreachable'",
            stopped,
        )
        await wait_for_script(
            tab,
            "node => /^Live, connected to n/.test(document.querySelector('#status').textContent)"
            " && !document.querySelector('#status').textContent.endsWith(node)",
            stopped,
        )
        await tab.page.wait_for_selector(f"#banner:has-text('Unreachable: {stopped}')")
        # The page still updates after the failover.
        await fleet.operator.drain_shard(NAMESPACE, "route-003", reason="after the failover")
        await tab.page.wait_for_selector("#events:has-text('after the failover')")
        await screenshot(tab.page, "node-lost-light")
        # Without a majority, the node that the page is connected to has no leader.
        connected = (await text(tab, "#status")).rpartition(" ")[2]
        other = next(name for name in fleet.nodes.running if name != connected)
        await fleet.nodes.kill(other)
        await tab.page.wait_for_selector("#status.lost")
        await tab.page.wait_for_selector("#banner:has-text('lost contact with the leader')")
        await tab.page.wait_for_selector("#fleet.stale")
        await screenshot(tab.page, "no-leader-light")
        # With the last node gone, the page says so.
        await fleet.nodes.kill(connected)
        await wait_for_script(
            tab, "document.querySelector('#status').textContent === 'Disconnected'"
        )
        assert "No node is reachable" in await text(tab, "#banner")
        assert tab.errors_except(*CONNECTION_ERRORS) == []


async def test_empty_cluster_shows_how_to_start(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    async with cluster(tmp_path) as fleet:
        tab = await window(fleet.nodes.urls[0])
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#empty:not([hidden])")
        assert "shardctl namespace create" in await text(tab, "#empty")
        await screenshot(tab.page, "empty-light")
        await fleet.operator.create_namespace(NAMESPACE, kind="open")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        assert await text(tab, "#executors-none") == "No executor has joined."
        await screenshot(tab.page, "no-executors-light")
        assert tab.errors == []


async def test_token_is_requested_and_never_stored(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    keys = write_tokens_file(tmp_path)
    token = keys.add("wall", role="viewer")
    extra = keys.settings_toml + "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await window(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await screenshot(tab.page, "login-light")
        await tab.page.fill("#token", "wrong")
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#login-wrong:not([hidden])")
        await tab.page.fill("#token", token)
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        storage = await tab.page.evaluate(
            "JSON.stringify([{...localStorage}, {...sessionStorage}, document.cookie,"
            " location.href, document.documentElement.outerHTML])"
        )
        assert token not in storage
        await tab.page.reload()
        await tab.page.wait_for_selector("#login[open]")
        assert tab.errors_except("401") == []


async def test_namespace_token_sees_the_nodes_but_no_other_namespace(
    window: OpenPage, tmp_path: Path
):
    keys = write_tokens_file(tmp_path)
    token = keys.add("team", role="viewer", namespaces=["flights"])
    extra = keys.settings_toml + "".join(
        f"\n[namespaces.{name}]\nkind = 'open'\n" for name in ("flights", "other")
    )
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await window(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await tab.page.fill("#token", token)
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        assert await tab.page.locator("#namespace option").all_inner_texts() == ["flights"]
        assert list(await table(tab, "nodes")) == ["n1 (connected)"]
        assert tab.errors_except("401") == []


async def test_a_large_fleet_is_paged_and_keeps_responses_and_the_page_small(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    async with cluster(tmp_path) as fleet, large_fleet(fleet, count=1_000, shards=100_000):
        sizes: dict[str, int] = {}
        tab = await window("about:blank")
        tab.page.on("response", lambda response: sizes.update(_size_by_path(response)))
        await tab.page.goto(f"{fleet.nodes.urls[0]}/#ns={LARGE}")
        await wait_until_live(tab)
        assert await text(tab, "#tile-executors") == "1,000"
        assert await text(tab, "#tile-shards") == "100,000"
        assert await text(tab, "#executors-range") == "1 to 25 of 1,000"
        balance = await fleet.get(f"/v1/namespaces/{LARGE}/balance")
        assert await text(tab, "#now-hottest") == format_number(balance["hottest"])
        await tab.page.click("#executors-next")
        assert await text(tab, "#executors-range") == "26 to 50 of 1,000"
        await tab.page.fill("#executors-filter", "e0777")
        assert await tab.page.locator("#executors tr").count() == 1
        assert await text(tab, "#heaviest-count") == "100 of 100,000"
        listed = await fleet.get(f"/v1/namespaces/{LARGE}/shards?sort=load&limit=100")
        assert list(await table(tab, "heaviest")) == [shard["key"] for shard in listed["shards"]]
        # The responses and the page are bounded.
        await tab.page.wait_for_selector("#plan-text:has-text('Click Calculate')")
        assert max(sizes.values()) < 1_000_000, sizes
        assert not any(path.endswith("/shards") for path in sizes)
        assert await tab.page.locator("*").count() < 3_000
        await screenshot(tab.page, "large-light")
        assert tab.errors == []


def _size_by_path(response: Any) -> dict[str, int]:
    path = response.url.partition("/v1/")[2]
    length = response.headers.get("content-length")
    return {path.partition("?")[0]: int(length)} if path and length else {}
