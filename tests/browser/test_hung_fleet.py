"""On real processes, the page and one command name a hung tenant and a hung host."""

import asyncio
import logging
import time

import pytest

from tests.browser.page import BROWSER_MARKS
from tests.system.slow_fleet import busy_fleet, command_shows
from tests.waiting import until

pytestmark = BROWSER_MARKS


@pytest.mark.parametrize("way", ["calls", "middleware"])
async def test_both_are_named_until_their_repair(open_tab, save_screenshot, tmp_path, way):
    async def page_shows(expected):
        names = await tab.page.locator("#findings strong").all_inner_texts()
        return [name.removesuffix("-0") for name in names] == expected

    async def timed(is_shown, within_s):
        began_at = time.monotonic()
        await until(is_shown, within_s)
        return round(time.monotonic() - began_at, 1)

    async def wait_for(on_page, in_list, within_s):
        page = timed(lambda: page_shows(on_page), within_s)
        command = timed(lambda: command_shows(url, in_list), within_s)
        logging.getLogger(__name__).info(
            "page and command: %s s", await asyncio.gather(page, command)
        )

    (tmp_path / "repaired").touch()
    async with busy_fleet(tmp_path, way) as url:
        tab = await open_tab(f"{url}/#ns=tenants")
        await tab.page.wait_for_selector("#tile-requests-more:has-text('no errors')")
        (tmp_path / "stuck").touch()
        await wait_for(["Executor w3", "Shard slow"], [["slow"], [], ["host"]], 25)
        await save_screenshot(tab.page, f"hung-{way}")
        (tmp_path / "stuck").unlink()
        await wait_for([], [[], [], []], 120)
