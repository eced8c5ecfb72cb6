"""The dashboard's login dialog, in Chromium, on a node that requires tokens.

`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. A request without an accepted token logs a 401 there, which the tests allow.
"""

from pathlib import Path

from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.page import (
    BROWSER_MARKS,
    OpenTab,
    SaveScreenshot,
    read_table,
)

pytestmark = BROWSER_MARKS


async def test_token_is_requested_and_never_stored(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    tokens = write_tokens_file(tmp_path)
    token = tokens.add("wall", role="viewer")
    extra = tokens.settings_toml + "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await save_screenshot(tab.page, "login-light")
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
    open_tab: OpenTab, tmp_path: Path
):
    tokens = write_tokens_file(tmp_path)
    token = tokens.add("team", role="viewer", namespaces=["flights"])
    extra = tokens.settings_toml + "".join(
        f"\n[namespaces.{name}]\nkind = 'open'\n" for name in ("flights", "other")
    )
    async with running_nodes(*cluster_settings(extra_toml=extra)) as (node,):
        tab = await open_tab(node.settings.api_url)
        await tab.page.wait_for_selector("#login[open]")
        await tab.page.fill("#token", token)
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#status.live")
        await tab.page.wait_for_selector("#executors-none:not([hidden])")
        assert await tab.page.locator("#namespace option").all_inner_texts() == ["flights"]
        assert list(await read_table(tab, "nodes")) == ["n1 (connected)"]
        assert tab.errors_except("401") == []
