"""How the dashboard shows failing shards, crashes and the water marks, on one real node."""

from tests.api.client import namespace_name, ready_node_and_client
from tests.api.namespaces import build_shard_report, create_namespace_with_pinned_loads
from tests.browser.page import (
    BROWSER_MARKS,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_for_script,
    wait_until_live,
)

pytestmark = BROWSER_MARKS

ERROR = "LookupError: <b>no table</b> " + "x" * 200
LOADS = {"e1": {"bad": 0.3, "good": 0.4}, "e2": {"other": 0.1}, "e3": {}}
COUNT_WARM_PIXELS = """() => {
  const map = document.getElementById('map');
  const { data } = map.getContext('2d').getImageData(0, 0, map.width, map.height);
  return data.filter((red, at) => at % 4 === 0 && red === 0xd2 && data[at + 1] === 0x69).length;
}"""


async def test_failures_crashes_and_marks_are_shown_for_the_namespace_in_use(
    open_tab, save_screenshot
):
    async with ready_node_and_client() as (_, api):
        await api.create_namespace()  # it is listed first, but has no executors
        path = await create_namespace_with_pinned_loads(
            api, LOADS, capacity=1.0, high_mark=0.75, low_mark=0.65
        )
        shards = await build_shard_report(api, path, LOADS["e1"])
        failing = {"bad": {"count": 4, "for_s": 9, "error": ERROR}}
        await api.heartbeat(path, "e1", 3, shards=shards, failing=failing, capacity=1.0)
        await api.heartbeat(path, "e3", 1, incarnation="next", joining=True, capacity=1.0)

        tab = await open_tab(api.base_url)
        await wait_until_live(tab)
        await wait_for_script(tab, "document.querySelectorAll('#chart g.crash').length === 1")
        await save_screenshot(tab.page, "failing")
        assert tab.page.url.endswith(f"#ns={namespace_name(path)}")
        assert "1 failing" in await read_text(tab, "#tile-shards-more")
        assert await read_table(tab, "failing") == {
            ERROR: {"Last error": ERROR, "Shards": "1", "Examples": "bad"}
        }
        executors = await read_table(tab, "executors")
        assert executors["e1"]["Shards"] == "2 (1 failing)"
        assert executors["e3"]["Restarts in 24 h"] == "1"
        assert "low mark" in await tab.page.text_content("#chart")
        # e1 is far above the best possible, but below the high mark.
        assert await tab.page.evaluate(COUNT_WARM_PIXELS) == 0
        await tab.page.set_viewport_size({"width": 380, "height": 800})
        await tab.page.click("#failing button")
        await tab.page.wait_for_selector("#detail .facts")
        assert ERROR in await read_text(tab, "#detail")
        assert await find_overflowing_elements(tab) == []
        assert tab.errors == []


async def test_without_loads_the_map_and_the_chart_draw_shard_counts(open_tab):
    async with ready_node_and_client() as (_, api):
        await create_namespace_with_pinned_loads(api, {"e1": {"a": 0, "b": 0}, "e2": {"c": 0}})
        tab = await open_tab(api.base_url)
        await wait_for_script(tab, "document.getElementById('now-hottest')?.textContent === '2'")
        assert (await read_text(tab, "#map-names")).split() == ["e1", "2", "e2", "1"]
        for only_with_loads in ("#heaviest-card", "#now-best_possible", "th[data-loads] >> nth=0"):
            assert await tab.page.is_hidden(only_with_loads)
        await tab.page.press("#map", "ArrowUp")
        assert (await read_text(tab, "#map-readout")).startswith("e1 — 2 shards · a")
        assert tab.errors == []
