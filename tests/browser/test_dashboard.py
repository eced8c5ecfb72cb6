"""The dashboard in Chromium, compared with the API of real clusters.

The shared `cluster` has three nodes and the namespace "flights", with balancing off. Its executors
are "executor-1" to "executor-6", and its shards "route-000" to "route-089".

`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. `read_table(tab, id)` returns a table as `{first cell: {heading: text}}`. `#map` is the
canvas that draws each executor's shards, and `#chart` is the history of utilisation. `axe_source`
is the script of the accessibility checker axe-core. Tabs that run it bypass the page's Content
Security Policy.

A *tile* is a summary at the top of the page. `#tile-NAME` is its main value, and `#tile-NAME-more`
is the line of detail below it.

The *capacity table* shows estimates that the page requests separately, so tests wait for it.
`save_screenshot` checks nothing, and saves a picture only if pytest is given `--screenshots`.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from tests.browser.cluster import NAMESPACE, Cluster, cluster_with_load, running_cluster
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    OpenTab,
    SaveScreenshot,
    find_accessibility_violations,
    find_shard,
    read_commands,
    read_table,
    read_text,
    wait_for_capacity_table,
    wait_for_script,
    wait_until_live,
)
from tests.browser.simulated_fleet import LARGE_NAMESPACE, SimulatedExecutors, simulated_fleet
from tests.waiting import until

pytestmark = BROWSER_MARKS

NS_PATH = f"/v1/namespaces/{NAMESPACE}"
CONNECTION_ERRORS = ("ERR_CONNECTION", "ERR_EMPTY", "net::ERR")
"""Console errors caused by a killed node."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A shared cluster. Tests must undo their changes."""
    async with cluster_with_load(
        tmp_path_factory.mktemp("cluster"), executors=6, shards=90
    ) as cluster:
        yield cluster


def format_utilisation(value: float) -> str:
    """Match the page's formatting of utilisations of 1 % and more."""
    return f"{100 * value:.1f} %"


async def test_utilisation_executors_and_nodes_match_the_api(
    open_tab: OpenTab, cluster: Cluster, save_screenshot: SaveScreenshot
):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)

    # The hottest, mean and coldest utilisation. They change, so wait until page and API agree.
    async def page_matches_api() -> bool:
        balance = await cluster.get_json(f"{NS_PATH}/balance")
        displayed = {
            name: await read_text(tab, f"#now-{name}") for name in ("hottest", "mean", "coldest")
        }
        return displayed == {name: format_utilisation(balance[name]) for name in displayed}

    await until(page_matches_api, 30.0)
    balance = await cluster.get_json(f"{NS_PATH}/balance")
    # The table of executors, and the totals.
    rows = await read_table(tab, "executors")
    displayed_shards = {name: int(row["Shards"]) for name, row in rows.items()}
    assert displayed_shards == {item["executor"]: item["shards"] for item in balance["executors"]}
    assert await read_text(tab, "#tile-shards") == "90"
    assert await read_text(tab, "#tile-executors") == "6"
    # The leader, and the table of nodes.
    status = await cluster.get_json("/v1/cluster")
    assert await read_text(tab, "#tile-leader") == status["leader"]
    node_names = [name.removesuffix(" (connected)") for name in await read_table(tab, "nodes")]
    assert node_names == ["n1", "n2", "n3"]
    # The map's description for screen readers names the hottest executor.
    map_label = await tab.page.get_attribute("#map", "aria-label")
    assert balance["hottest_executor"] in (map_label or "")
    await wait_for_capacity_table(tab)
    assert tab.errors == []
    # This namespace has no pools or ceilings, so their parts of the page are hidden.
    for name in ("pools-card", "executors-pool", "executors-memory", "capacity-waiting"):
        assert await tab.page.is_hidden(f"#{name}")
    await save_screenshot(tab.page, "small-light")


def leave_request_pending(_route: Any) -> None:
    """Playwright holds an intercepted request until its handler continues or answers it."""


async def test_a_move_arrives_by_long_poll(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[1])
    await wait_until_live(tab)
    await tab.page.wait_for_selector("#events tr")
    # Hold back every request but the long poll, so that only it can deliver the move.
    await tab.page.route(lambda url: "wait=" not in url, handler=leave_request_pending)
    shard = await cluster.operator.shard(NAMESPACE, "route-001")
    target = "executor-1" if shard.executor != "executor-1" else "executor-2"
    await cluster.operator.move_shard(NAMESPACE, "route-001", to=target, reason="to see it")
    displayed = f"route-001: {shard.executor} → {target}"
    await tab.page.wait_for_selector(f"#tile-move-more:text-is('{displayed}')")
    assert tab.errors == []


async def test_drain_shows_progress_author_and_reason(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    await cluster.operator.drain_executor(NAMESPACE, "executor-4", reason="new kernel")
    await wait_for_script(
        tab, "document.querySelector('#drains .badge')?.textContent === 'drained'"
    )
    (drain,) = (await cluster.get_json(f"{NS_PATH}/drains"))["drains"]
    displayed = await read_text(tab, "#drains li")
    assert "executor executor-4" in displayed
    assert f"0 shards left, {drain['shards_moved']} moved" in displayed
    assert "new kernel" in displayed
    assert drain["by"] in displayed
    await cluster.operator.undrain_executor(NAMESPACE, "executor-4")
    await tab.page.wait_for_selector("#drains-none:not([hidden])")
    assert tab.errors == []


async def test_disabled_balancing_and_a_mass_failure_are_shown_as_holds_with_a_remedy(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    async with cluster_with_load(tmp_path, executors=6, shards=90, lease_ttl_s=10.0) as cluster:
        tab = await open_tab(cluster.nodes.urls[0])
        await wait_until_live(tab)
        # Balancing is off. The page shows that hold with the command that ends it, but not as a
        # fault.
        (hold,) = (await cluster.get_json(f"{NS_PATH}/balance/placement"))["holds"]
        assert hold["message"] in await read_text(tab, "#holds li")
        shardctl = f"shardctl --endpoints {cluster.nodes.urls[0]}"
        command = f"{shardctl} namespace update {NAMESPACE} --set balancer.mode=on"
        assert await read_text(tab, "#holds code") == command
        assert await tab.page.locator("#holds .bad").count() == 0
        await cluster.operator.change_policy(NAMESPACE, {"balancer": {"mode": "on"}})
        await tab.page.wait_for_selector("#holds-card", state="hidden")

        # Six more executors join and then send no heartbeats, which is a mass failure.
        async with aiohttp.ClientSession() as session:
            silent = SimulatedExecutors(session, f"{cluster.nodes.urls[0]}{NS_PATH}/executors")
            await silent.heartbeat_all([f"silent-{number}" for number in range(6)], joining=True)
        await tab.page.wait_for_selector("#holds .bad:has-text('6 of 12')")
        command = f"{shardctl} -n {NAMESPACE} mass-failure proceed --reason <why>"
        assert await read_text(tab, "#holds .bad code") == command
        await tab.page.wait_for_selector("#banner:has-text('Mass failure in flights')")
        await tab.page.wait_for_selector("#tile-executors-more:text-is('6 active, 6 silent')")
        await tab.page.wait_for_selector("#tile-balancer:text-is('waiting')")
        await save_screenshot(tab.page, "holds-light")
        assert tab.errors == []


async def test_history_survives_a_reload(open_tab: OpenTab, cluster: Cluster):
    async def has_history() -> bool:
        return len((await cluster.get_json(f"{NS_PATH}/balance/series"))["points"]) > 1

    await until(has_history, TIMEOUT_S)
    tab = await open_tab(cluster.nodes.urls[2])
    await wait_until_live(tab)
    started_at = time.time()
    points = (await cluster.get_json(f"{NS_PATH}/balance/series"))["points"]
    await tab.page.reload()
    await wait_until_live(tab)
    await tab.page.click("#chart-table summary")
    await wait_for_script(tab, "document.querySelectorAll('#chart-rows tr').length > 2")
    line = await tab.page.get_attribute("path.line.hottest", "d")
    assert line is not None
    points_drawn = len(re.findall(r"[ML]", line))  # an SVG path has one M or L command per point
    # The chart lacks at most one of the points that the cluster recorded before the reload.
    assert points_drawn >= len(points) - 1
    assert datetime.fromisoformat(points[0]["at"]).timestamp() < started_at
    assert tab.errors == []


async def test_request_rate_is_bounded(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    requested: list[str] = []
    tab.page.on("request", lambda request: requested.append(request.url.partition("/v1/")[2]))
    started_at = time.monotonic()
    await asyncio.sleep(10.0)
    # The page sends four requests every 2 s, three every 5 s, and the rest less often.
    # That is nearly three requests per second, and the limit is four.
    assert len(requested) < 4 * (time.monotonic() - started_at), requested
    long_polls = [url for url in requested if "wait=" in url]
    assert len(long_polls) <= 2  # each waits for up to 25 s, unless an event ends it
    # The page never downloads the list of shards.
    assert not any("/shards" in item for item in requested)


async def test_arrow_keys_select_a_shard_on_the_map_and_enter_opens_its_details(
    open_tab: OpenTab, cluster: Cluster, save_screenshot: SaveScreenshot
):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowRight")
    first = await read_text(tab, "#map-readout")
    assert "executor-" in first
    await tab.page.keyboard.press("ArrowRight")
    assert await read_text(tab, "#map-readout") != first
    await tab.page.keyboard.press("Enter")
    await tab.page.wait_for_selector("#detail[open] .facts")
    title = await read_text(tab, "#detail-title")
    assert re.fullmatch(r"Shard route-\d{3}", title)
    body = await read_text(tab, "#detail-body")
    assert "Why here:" in body
    assert f" -n {NAMESPACE} shard inspect {title.removeprefix('Shard ')}" in body
    await save_screenshot(tab.page, "shard-light")
    await tab.page.keyboard.press("Escape")
    assert not await tab.page.is_visible("#detail")
    assert tab.errors == []


async def test_arrow_keys_read_values_from_the_chart(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    # The legend shows a number once the chart has a point.
    await wait_for_script(tab, "/[0-9]/.test(document.querySelector('#now-hottest').textContent)")
    await tab.page.focus("#chart")
    await tab.page.keyboard.press("ArrowLeft")
    assert "hottest" in await read_text(tab, "#chart-readout")
    assert tab.errors == []


async def test_a_search_for_an_unknown_key_shows_an_error(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    await tab.page.fill("#find-key", "no-such-shard")
    await tab.page.press("#find-key", "Enter")
    await tab.page.wait_for_selector("#detail-body [role=alert]")
    assert "no-such-shard" in await read_text(tab, "#detail-body")
    assert tab.errors_except("404") == []  # from the search


async def test_the_tab_key_reaches_the_controls(open_tab: OpenTab, cluster: Cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    await tab.page.focus(".skip")  # the "Skip to content" link, which is first on the page
    await tab.page.evaluate(
        "window.reached = []; addEventListener('focusin', event => reached.push(event.target.id))"
    )
    for _ in range(140):  # enough to pass every control
        await tab.page.keyboard.press("Tab")
    reached = await tab.page.evaluate("reached")
    for name in ("namespace", "chart", "map", "find-key", "executors-filter", "events-kind"):
        assert name in reached
    assert tab.errors == []


async def test_html_in_a_shard_key_is_shown_as_text(open_tab: OpenTab, cluster: Cluster):
    name = "<img src=x onerror=document.title='owned'>"
    await cluster.operator.declare_shards(NAMESPACE, [name])
    await cluster.operator.drain_shard(NAMESPACE, name, reason="<b>&amp; why</b>")
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    await wait_for_script(
        tab, "name => document.querySelector('#events').textContent.includes(name)", name
    )
    await tab.page.fill("#find-key", name)
    await tab.page.press("#find-key", "Enter")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert name in await read_text(tab, "#detail-title")
    assert await tab.page.locator("img").count() == 1  # the logo
    assert "owned" not in await tab.page.title()
    assert tab.errors == []
    await cluster.operator.retire_shard(NAMESPACE, name)


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
async def test_axe_finds_no_serious_violations(
    open_tab: OpenTab,
    cluster: Cluster,
    axe_source: str,
    save_screenshot: SaveScreenshot,
    *,
    dark: bool,
):
    tab = await open_tab(cluster.nodes.urls[0], dark=dark, bypass_csp=True)
    await wait_until_live(tab)
    await wait_for_capacity_table(tab)
    await save_screenshot(tab.page, f"small-{'dark' if dark else 'light'}")
    await tab.page.evaluate(axe_source)
    assert await find_accessibility_violations(tab) == []
    # Check again with the dialog of a shard's details open.
    await tab.page.focus("#map")
    await tab.page.keyboard.press("ArrowRight")
    await tab.page.keyboard.press("Enter")
    await tab.page.wait_for_selector("#detail[open] .facts")
    assert await find_accessibility_violations(tab) == []


async def test_failover_to_another_node_and_total_outage(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    async with cluster_with_load(tmp_path, executors=4, shards=40) as cluster:
        # Kill the node that served the page. The page marks it unreachable and connects to another.
        stopped = await cluster.find_follower()
        tab = await open_tab(cluster.nodes.api_urls[stopped])
        await wait_until_live(tab)
        await wait_for_script(tab, "document.querySelectorAll('#nodes tr').length === 3")
        await cluster.nodes.kill(stopped)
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
        # A dialog's link and commands name a node that responds.
        await find_shard(tab, "route-003")
        link = await read_text(tab, "#detail-link code")
        url = link.partition("/#")[0]
        assert url in [cluster.nodes.api_urls[name] for name in cluster.nodes.running]
        assert f"--endpoints {url} " in (await read_commands(tab))["inspect"]
        linked = await open_tab(link)
        await linked.page.wait_for_selector("#detail[open] .facts")
        await linked.page.close()
        await tab.page.keyboard.press("Escape")
        # The page still updates after the failover.
        await cluster.operator.drain_shard(NAMESPACE, "route-003", reason="after the failover")
        await tab.page.wait_for_selector("#events:has-text('after the failover')")
        await save_screenshot(tab.page, "node-lost-light")
        # Without a majority, the node that the page is connected to has no leader.
        connected = (await read_text(tab, "#status")).rpartition(" ")[2]
        other = next(name for name in cluster.nodes.running if name != connected)
        await cluster.nodes.kill(other)
        await tab.page.wait_for_selector("#status.lost")
        await tab.page.wait_for_selector("#banner:has-text('lost contact with the leader')")
        await tab.page.wait_for_selector("#fleet.stale")  # the namespace's data is dimmed
        await save_screenshot(tab.page, "no-leader-light")
        # With the last node gone, the page says so.
        await cluster.nodes.kill(connected)
        await wait_for_script(
            tab, "document.querySelector('#status').textContent === 'Disconnected'"
        )
        assert "No node is reachable" in await read_text(tab, "#banner")
        assert tab.errors_except(*CONNECTION_ERRORS) == []


async def test_empty_cluster_shows_how_to_start(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    async with running_cluster(tmp_path) as cluster:
        tab = await open_tab(cluster.nodes.urls[0])
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#empty:not([hidden])")
        command = f"shardctl --endpoints {cluster.nodes.urls[0]} namespace create"
        assert command in await read_text(tab, "#empty")
        await save_screenshot(tab.page, "empty-light")
        await cluster.operator.create_namespace(NAMESPACE, kind="open")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        assert await read_text(tab, "#executors-none") == "No executor is running."
        await save_screenshot(tab.page, "no-executors-light")
        assert tab.errors == []


async def test_a_large_fleet_is_paged_and_keeps_responses_and_the_page_small(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    async with (
        running_cluster(tmp_path) as cluster,
        simulated_fleet(cluster, executors=1_000, shards=100_000),
    ):
        sizes: dict[str, int] = {}
        tab = await open_tab("about:blank")
        tab.page.on("response", lambda response: sizes.update(size_by_path(response)))
        await tab.page.goto(f"{cluster.nodes.urls[0]}/#ns={LARGE_NAMESPACE}")
        await wait_until_live(tab)
        assert await read_text(tab, "#tile-executors") == "1,000"
        assert await read_text(tab, "#tile-shards") == "100,000"
        assert await read_text(tab, "#executors-range") == "1 to 25 of 1,000"
        balance = await cluster.get_json(f"/v1/namespaces/{LARGE_NAMESPACE}/balance")
        assert await read_text(tab, "#now-hottest") == format_utilisation(balance["hottest"])
        await tab.page.click("#executors-next")
        assert await read_text(tab, "#executors-range") == "26 to 50 of 1,000"
        await tab.page.fill("#executors-filter", "e0777")
        assert await tab.page.locator("#executors tr").count() == 1
        assert await read_text(tab, "#heaviest-count") == "100 of 100,000"
        listed = await cluster.get_json(
            f"/v1/namespaces/{LARGE_NAMESPACE}/shards?sort=load&limit=100"
        )
        rows = await read_table(tab, "heaviest")  # loads that look equal are in their keys' order
        assert rows.keys() == {shard["key"] for shard in listed["shards"]}
        loads = [float(row["Load"]) for row in rows.values()]
        assert loads == sorted(loads, reverse=True)
        # For a fleet of this size, the page requests a balancing plan only on a click.
        await tab.page.wait_for_selector("#plan-text:has-text('Click Calculate')")
        # No response is large, none lists all shards, and the page has few elements.
        assert max(sizes.values()) < 1_000_000, sizes
        assert not any(path.endswith("/shards") for path in sizes)
        assert await tab.page.locator("*").count() < 3_000
        await save_screenshot(tab.page, "large-light")
        assert tab.errors == []


def size_by_path(response: Any) -> dict[str, int]:
    """Return `{path: bytes}` for a response of the API with a known length, or else `{}`."""
    path = response.url.partition("/v1/")[2]
    length = response.headers.get("content-length")
    return {path.partition("?")[0]: int(length)} if path and length else {}
