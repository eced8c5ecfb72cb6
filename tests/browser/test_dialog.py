"""What an executor's dialog lists, and which uses of the mouse close a dialog."""

import pytest
import pytest_asyncio

from tests.browser.cluster import NAMESPACE, cluster_with_load
from tests.browser.page import BROWSER_MARKS, find_overflowing_elements, wait_until_live

pytestmark = BROWSER_MARKS

OUTSIDE = (5, 5)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    async with cluster_with_load(folder, executors=2, shards=30) as cluster:
        yield cluster


async def open_executor(open_tab, cluster):
    tab = await open_tab(f"{cluster.nodes.urls[0]}/#ns={NAMESPACE}&executor=executor-1")
    await wait_until_live(tab)
    await tab.page.wait_for_selector("#detail .facts")
    return tab


async def is_open(tab):
    return await tab.page.evaluate("document.getElementById('detail').open")


async def test_an_executor_lists_its_heaviest_shards(open_tab, cluster, save_screenshot):
    tab = await open_executor(open_tab, cluster)
    shards = cluster.operator.shards(NAMESPACE, executor="executor-1", sort="load")
    keys = [shard.key async for shard in shards]
    assert await tab.page.locator("#detail-heaviest button").all_inner_texts() == keys[:10]
    assert f"10 of {len(keys)}" in await tab.page.inner_text("#detail-heaviest h3")
    assert await find_overflowing_elements(tab) == []
    await save_screenshot(tab.page, "executor-heaviest")
    await tab.page.click("#detail-heaviest button")
    await tab.page.wait_for_selector(f"#detail-title:text-is('Shard {keys[0]}')")
    assert tab.errors == []


@pytest.mark.parametrize(
    ("press", "release"),
    [("text", "outside"), ("outside", "text"), ("margin", "margin"), ("margin", "outside")],
)
async def test_only_a_click_outside_closes_it(open_tab, cluster, press, release):
    tab = await open_executor(open_tab, cluster)
    await tab.page.fill("#detail-reason", "a reboot")
    await tab.page.locator("#detail-title").scroll_into_view_if_needed()
    dialog = await tab.page.locator("#detail").bounding_box()
    title = await tab.page.locator("#detail-title").bounding_box()
    points = {
        "text": (title["x"] + 5, title["y"] + 5),
        "margin": (dialog["x"] + 8, dialog["y"] + 100),
        "outside": OUTSIDE,
    }
    await tab.page.mouse.move(*points[press])
    await tab.page.mouse.down()
    await tab.page.mouse.move(*points[release])
    await tab.page.mouse.up()
    assert await is_open(tab)
    assert await tab.page.input_value("#detail-reason") == "a reboot"
    await tab.page.mouse.click(*OUTSIDE)
    assert not await is_open(tab)


async def test_a_double_click_leaves_it_open(open_tab, cluster):
    tab = await open_tab(cluster.nodes.urls[0])
    await wait_until_live(tab)
    for _ in range(2):  # the click that closed it must not count for the next one
        await tab.page.dblclick("#executors button:text-is('executor-1')")
        assert await is_open(tab)
        await tab.page.mouse.click(*OUTSIDE)
        assert not await is_open(tab)
        await tab.page.wait_for_url(lambda url: "executor=" not in url)
