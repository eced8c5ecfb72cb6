"""The dashboard never shows old data, or that of another subject, as current.

Most tests use one node, and a namespace whose executors are only simulated by their heartbeats.
`responses_held` delays responses until its block ends. `#status` is the page's status, and
`#detail-status` that of the dialog. The class `stale` dims data.
"""

import asyncio
import re
import sys
import time

import pytest_asyncio

from tests.api.client import namespace_name, ready_node_and_client
from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads
from tests.browser.cluster import NAMESPACE, cluster_with_load
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    find_shard,
    read_commands,
    read_table,
    read_text,
    responses_held,
    wait_for_capacity_table,
    wait_for_refresh,
    wait_for_script,
    wait_until_live,
)
from tests.rig.processes import Processes
from tests.waiting import until

pytestmark = BROWSER_MARKS

LOADS = {"north": {"apple": 0.5}, "south": {"peach": 0.2}}
PLACEMENT = "**/balance/placement"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def api():
    async with ready_node_and_client() as (_, client):
        yield client


@pytest_asyncio.fixture(loop_scope="session")
async def path(api):
    return await create_namespace_with_pinned_loads(api, LOADS, capacity=1.0)


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab, api, path):
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
    await wait_until_live(tab)
    return tab


async def report_load(api, path, executor, loads):
    """Report a load often enough to change the executors' order."""
    shards = await build_shard_report(api, path, loads)
    for sequence in range(3, 30):
        await api.heartbeat(path, executor, sequence=sequence, shards=shards, capacity=0.01)


async def test_an_open_dialog_follows_a_drain(open_tab, tmp_path):
    async with cluster_with_load(tmp_path, executors=3, shards=30) as cluster:
        tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&executor=executor-1")
        await tab.page.wait_for_selector("#detail dd:text-is('active')")
        assert await read_text(tab, "#detail dd[data-key=Shards]") != "0 shards"
        await cluster.operator.drain_executor(NAMESPACE, "executor-1", reason="new kernel")
        await tab.page.wait_for_selector("#detail dd:text-is('drained')")
        await tab.page.wait_for_selector("#detail dd:text-is('0 shards')")
        await tab.page.wait_for_selector("#detail dd:has-text('new kernel')")
        await tab.page.wait_for_selector("#detail-status.live")
        assert tab.errors == []


async def test_without_a_majority_a_dialog_is_dimmed_and_another_namespace_has_its_own_data(
    open_tab, tmp_path, save_screenshot
):
    async with cluster_with_load(tmp_path, executors=2, shards=10) as cluster:
        await cluster.operator.create_namespace("other", kind="open")
        survivor = await cluster.find_follower()
        tab = await open_tab(f"{cluster.nodes.api_urls[survivor]}/#ns={NAMESPACE}")
        await wait_until_live(tab)
        await wait_for_capacity_table(tab)
        await tab.page.wait_for_selector("#namespace option[value=other]", state="attached")
        for name in set(cluster.nodes.running) - {survivor}:
            await cluster.nodes.kill(name)
        await tab.page.wait_for_selector("#status:text-is('No leader')")

        await find_shard(tab, "route-001")
        await tab.page.wait_for_selector("#detail-body.stale dd:has-text('executor-')")
        assert await read_text(tab, "#detail-status") == "No leader"
        # The response is new, but the node's knowledge is not.
        age = re.search(r"data shown is ([\d.]+) s old", await read_text(tab, "#detail-banner"))
        assert float(age[1]) >= 1.0
        await save_screenshot(tab.page, "dialog-no-leader")

        await tab.page.keyboard.press("Escape")
        await tab.page.select_option("#namespace", "other")
        assert not re.search(r"executor-\d|route-\d", await tab.page.text_content("#fleet"))
        assert await read_text(tab, "#tile-shards") == "\N{EN DASH}"
        await save_screenshot(tab.page, "other-namespace-no-leader")


async def test_nothing_of_the_former_namespace_stays_while_another_loads(open_tab, api, path):
    other = await create_namespace_with_pinned_loads(api, {"west": {"grape": 0.1}})
    await api.post(f"{path}/executors/south/drain")
    tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
    await wait_until_live(tab)
    await wait_for_capacity_table(tab)
    assert "as of" in await read_text(tab, "#capacity-title")
    await tab.page.click("#chart-table summary")
    await tab.page.press("#chart", "ArrowLeft")
    await tab.page.press("#map", "ArrowRight")
    assert "apple" in await read_text(tab, "#map-readout")
    async with responses_held(tab, f"**{other}/**"):
        await tab.page.select_option("#namespace", namespace_name(other))
        text = await tab.page.text_content("#fleet") + await tab.page.get_attribute(
            "#map", "aria-label"
        )
        assert not re.search(r"north|south|apple|peach|\d\.\d %|Demand|Preview", text)
        assert await read_text(tab, "#status") == "Loading"
        assert await tab.page.locator("#map").evaluate("canvas => canvas.width") == 0
    await wait_until_live(tab)
    assert list(await read_table(tab, "executors")) == ["west"]
    assert "Hover" in await read_text(tab, "#map-readout")


async def test_a_late_response_for_another_shard_is_dropped(tab):
    async with responses_held(tab, "**/shards/apple") as is_waiting:
        await find_shard(tab, "apple")
        await is_waiting.wait()
        await tab.page.keyboard.press("Escape")
        await find_shard(tab, "peach")
        await tab.page.wait_for_selector("#detail .facts")
        await tab.page.evaluate(
            "window.seen = new Set(); const body = document.querySelector('#detail-body');"
            " new MutationObserver(() => seen.add(body.querySelector('dd').textContent))"
            ".observe(body, {subtree: true, childList: true, characterData: true})"
        )
    await wait_for_refresh(tab, "/shards/peach")
    assert await tab.page.evaluate("!seen.has('north')")
    assert await read_text(tab, "#detail-title") == "Shard peach"
    assert await read_text(tab, "#detail dd[data-key=Owner]") == "south"
    assert all("peach" in line for line in (await read_commands(tab)).values())
    assert tab.page.url.endswith("&shard=peach")


async def test_one_slow_response_does_not_pause_the_updates(tab):
    async with responses_held(tab, PLACEMENT) as is_waiting:
        await is_waiting.wait()
        await asyncio.sleep(5.0)
    released_at = time.monotonic()
    await wait_for_refresh(tab)
    # Two pauses take 4 s. A pause in proportion to the slow response would take 25 s.
    assert time.monotonic() - released_at < 20.0


async def test_a_request_that_never_ends_shows_the_age_of_the_data(tab, save_screenshot):
    # The page's own timeout would report an error first, so the requests ignore it.
    await tab.page.evaluate(
        "const send = fetch; window.fetch = (url, options) =>"
        " /placement|shards/.test(url) && window.hangs ? new Promise(() => {})"
        " : send(url, options); null"
    )
    await find_shard(tab, "apple")
    await tab.page.wait_for_selector("#detail-status.live")
    await tab.page.evaluate("window.hangs = true")
    for status, data in (("#status", "#fleet"), ("#detail-status", "#detail-body")):
        await tab.page.wait_for_selector(f"{status}:text-matches('^Data is [0-9]+ s old$')")
        await tab.page.wait_for_selector(f"{data}.stale")
    await save_screenshot(tab.page, "old-data")


async def test_the_absence_of_a_shard_gets_old_too(tab):
    await find_shard(tab, "plum")
    await tab.page.wait_for_selector("#detail-near")
    await tab.page.wait_for_selector("#detail-status.live")
    await tab.page.evaluate(
        "const send = fetch; window.fetch = (url, options) =>"
        " url.endsWith('/plum') ? new Promise(() => {}) : send(url, options); null"
    )
    await tab.page.wait_for_selector("#detail-status:text-matches('^Data is [0-9]+ s old$')")
    await tab.page.wait_for_selector("#detail-body.stale")
    await wait_until_live(tab)


async def test_a_placement_from_the_leaders_cache_keeps_its_age(tab, api, path):
    cached = (await api.get(f"{path}/balance/placement")).body
    await tab.page.route(PLACEMENT, lambda route: route.fulfill(json=cached))
    await tab.page.wait_for_selector("#status:has-text('Data is')")
    await tab.page.unroute(PLACEMENT)
    await wait_until_live(tab)


WORKER = """
import asyncio, sys
from shard_coordinator import Executor

async def main():
    options = {"namespace": sys.argv[2], "name": "victim", "keys": ["a", "b", "c"]}
    async with Executor(sys.argv[1], **options, on_start=print, on_stop=print):
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_a_failover_is_the_last_move_by_the_clock_of_the_cluster(open_tab, api, tmp_path):
    path = await api.create_namespace(lease_ttl_s=5.0, balancer={"mode": "off"})
    tab = await open_tab("about:blank")
    await tab.page.clock.set_system_time(time.time() + 3600)  # the browser's clock is wrong
    await tab.page.goto(f"{api.base_url}/#ns={namespace_name(path)}")
    async with Processes(tmp_path) as processes:
        argv = [sys.executable, "-c", WORKER, api.base_url, namespace_name(path)]
        await processes.start("victim", argv)
        await tab.page.wait_for_selector("#executors td:text-is('3')")
        assert await read_text(tab, "#tile-move-more") == "none recorded"
        await processes.kill("victim")
    await tab.page.wait_for_selector("#tile-move-more:has-text('3 shards from victim')")
    assert re.fullmatch(r"just now|[\d.]+ s ago", await read_text(tab, "#tile-move"))
    await tab.page.select_option("#events-kind", "moves")
    assert "executor lost" in await read_text(tab, "#events")


async def test_a_refresh_keeps_the_selection_and_the_focus_when_the_order_changes(tab, api, path):
    await tab.page.press("#chart", "ArrowLeft")
    await tab.page.press("#map", "ArrowRight")
    chart_time = (await read_text(tab, "#chart-readout")).partition(" ")[0]
    await tab.page.focus("#executors button:text-is('south')")
    await report_load(api, path, "south", {"peach": 0.9})
    await tab.page.wait_for_selector("#executors tr:first-child button:text-is('south')")
    assert await tab.page.evaluate("document.activeElement.textContent") == "south"
    assert "apple" in await read_text(tab, "#map-readout")
    assert (await read_text(tab, "#chart-readout")).startswith(chart_time)
    await tab.page.press("#map", "Enter")
    assert await read_text(tab, "#detail-title") == "Shard apple"


async def test_a_refresh_keeps_what_is_typed_and_selected_in_a_dialog(tab, api, path):
    await find_shard(tab, "apple")
    await tab.page.fill("#detail-reason", "half a sent")
    await api.post(f"{path}/shards/apple/unpin")  # removes a field, and adds a command
    await tab.page.wait_for_selector("#detail-target")
    await tab.page.keyboard.type("ence")
    assert await tab.page.input_value("#detail-reason") == "half a sentence"
    await tab.page.click("#detail .offer[data-key=drain] code", click_count=3)
    await api.post(f"{path}/shards/apple/pin", {"executor": "north"})
    await tab.page.wait_for_selector("#detail-target", state="detached")
    selected = await tab.page.evaluate("getSelection().toString()")
    assert selected.strip() == (await read_commands(tab))["drain"]


async def test_a_deleted_shard_leaves_its_dialog(tab, api, path):
    await api.post(f"{path}/shards", {"keys": ["plum"]})
    await api.post(f"{path}/shards/plum/drain")
    await find_shard(tab, "plum")
    await tab.page.wait_for_selector("#detail .facts")
    await api.request("DELETE", f"{path}/shards/plum")

    async def is_gone():
        for executor in LOADS:
            await api.acknowledge_releases(path, executor)
        return await tab.page.locator("#detail-body [role=alert]").count()

    await until(is_gone, TIMEOUT_S)
    assert await tab.page.locator("#detail :is(.facts, .offer)").count() == 0


async def test_a_deleted_namespace_stays_selected_with_a_message(tab, api, path, save_screenshot):
    name = namespace_name(path)
    await create_namespace_with_pinned_loads(api, {"west": {"grape": 0.1}})
    await find_shard(tab, "apple")
    await api.request("DELETE", f"{path}?confirm={name}&force=true")
    await tab.page.wait_for_selector(f"#empty:has-text('{name} was not found')")
    await wait_for_refresh(tab, "/v1/namespaces")
    assert await tab.page.is_visible("#empty")
    assert await tab.page.input_value("#namespace") == name
    assert not re.search("north|(?<!slo)west|apple", await tab.page.text_content("body"))
    await save_screenshot(tab.page, "deleted-namespace")
    # A new namespace of that name has none of the former one's events.
    await api.request("PUT", path, {"kind": "open"})
    await wait_for_script(tab, "document.querySelector('#tile-shards').textContent === '0'")
    assert "north" not in await tab.page.text_content("#fleet")
