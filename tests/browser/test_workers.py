"""How the dashboard shows the requests of web workers and a network fault between them."""

import time
from pathlib import Path

from shard_coordinator.wire.traffic import Traffic
from tests.browser.cluster import NAMESPACE, POLICY, running_cluster, running_executors
from tests.browser.page import (
    BROWSER_MARKS,
    OpenTab,
    SaveScreenshot,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_until_live,
)

pytestmark = BROWSER_MARKS


async def test_traffic_and_a_cut_off_worker_are_shown(
    tmp_path: Path, open_tab: OpenTab, save_screenshot: SaveScreenshot
):
    began_at = time.monotonic()

    def traffic() -> Traffic:
        age_s = time.monotonic() - began_at
        counts = {"local": round(40 * age_s), "forwarded": round(80 * age_s), "keys": 1200}
        errors = {"unreachable": round(2 * age_s)}
        return Traffic(**counts, errors=errors, unsaved_s=0.5, unreachable={"web-c-0": age_s})

    workers = {f"web-{host}-0": {"host": f"web-{host}", "traffic": traffic} for host in "abc"}
    async with running_cluster(tmp_path) as cluster:
        await cluster.create_namespace(NAMESPACE, POLICY, kind="fixed", shard_count=12)
        async with running_executors(cluster, workers):
            tab = await open_tab(cluster.nodes.urls[0])
            await wait_until_live(tab)
            await tab.page.wait_for_selector("#executors .badge.cut_off")
            rows = await read_table(tab, "executors")
            assert rows["web-c-0"]["Status"] == "cut off"
            assert (rows["web-a-0"]["Keys"], rows["web-a-0"]["Unsaved"]) == ("1,200", "500 ms")
            assert float(rows["web-a-0"]["Forwarded/s"]) > float(rows["web-a-0"]["Local/s"]) > 0
            holds = await read_text(tab, "#holds")
            assert "Workers on web-a, web-b cannot reach web-c at web-c.example:7933." in holds
            assert await find_overflowing_elements(tab) == []
            await save_screenshot(tab.page, "workers")
            await tab.page.click("#executors button:text('web-c-0')")
            await tab.page.wait_for_selector("#detail dt:text('Unreachable from')")
            assert "web-a, web-b" in await read_text(tab, "#detail")
            assert tab.errors == []


async def test_a_worker_with_a_backlog_is_shown_to_have_no_time_left(
    tmp_path: Path, open_tab: OpenTab
):
    workers = {"calm": {"host": "a"}, "behind": {"host": "b", "backlog": lambda: 100}}
    async with running_cluster(tmp_path) as cluster:
        await cluster.create_namespace(NAMESPACE, POLICY, kind="fixed", shard_count=12)
        async with running_executors(cluster, workers):
            tab = await open_tab(cluster.nodes.urls[0])
            await tab.page.wait_for_selector("#executors tr:has-text('behind') .no_time_left")
            assert (await read_table(tab, "executors"))["behind"]["Status"] == "no time left"
            await tab.page.wait_for_selector("#holds :text('no time left')")
