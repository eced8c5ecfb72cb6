"""The dashboard lists the sleeping keys, and says when each one wakes."""

import itertools
import time
from datetime import datetime

import pytest_asyncio

from shard_coordinator import Operator, ShardRecord
from tests.api.client import namespace_name, ready_node_and_client
from tests.browser.page import BROWSER_MARKS, find_shard, read_commands, read_table, read_text
from tests.browser.shell import run_as_shown
from tests.waiting import until as wait_until

pytestmark = BROWSER_MARKS

SOON_S = 2 * 10**9


async def test_sleeping_keys_are_listed_with_their_times(open_tab):
    async with ready_node_and_client() as (_, api), Operator(api.base_url) as operator:
        name = namespace_name(await api.create_namespace())
        times_ms = {"acme": 1000 * SOON_S + 1, "<b>bolt</b>": 1000 * SOON_S}
        rows = [ShardRecord(key, asleep_until_ms=at_ms) for key, at_ms in times_ms.items()]
        await operator.import_shards(name, rows)
        tab = await open_tab(f"{api.base_url}/#ns={name}")
        await tab.page.wait_for_selector("#wakes tr", timeout=20_000)
        until = datetime.fromtimestamp(SOON_S).astimezone().strftime("%Y-%m-%d %H:%M:%S")
        listed = [[*row.values()] for row in (await read_table(tab, "wakes")).values()]
        assert listed == [["<b>bolt</b>", until], ["acme", until]]
        assert "2 more asleep" in await read_text(tab, "#tile-shards-more")

        for key in times_ms:
            await operator.retire_shard(name, key)
        await tab.page.wait_for_selector("#wakes-card", state="hidden")
        assert tab.errors == []


@pytest_asyncio.fixture(loop_scope="session")
async def tab(open_tab):
    """A page outside UTC. "-late key" is overdue, and "b-105" is beyond the listed keys."""
    async with ready_node_and_client() as (_, api), Operator(api.base_url) as operator:
        name = namespace_name(await api.create_namespace())
        times_s = {f"b-{at:03}": SOON_S + at for at in range(110)}
        times_s["-late key"] = int(time.time()) - 600
        rows = [ShardRecord(key, asleep_until_ms=1000 * at_s) for key, at_s in times_s.items()]
        await operator.import_shards(name, rows)
        tab = await open_tab(f"{api.base_url}/#ns={name}", timezone_id="Asia/Kolkata")
        await tab.page.wait_for_selector("#wakes tr")
        yield tab


async def test_a_sleeping_key_has_a_dialog_with_the_time_of_the_table(tab):
    until = (await read_table(tab, "wakes"))["b-000"]["Asleep until"]
    await tab.page.click("#wakes button:text-is('b-000')")
    assert until == "2033-05-18 09:03:20"
    assert f"asleep until {until}" in await read_text(tab, "#detail-body p")
    assert await read_text(tab, "#detail-title") == "Sleeping key b-000"
    assert (await read_text(tab, "#detail-link code")).endswith("shard=b-000")
    commands = await read_commands(tab)
    assert "asleep" in (await run_as_shown(commands["inspect"])).out
    assert (await run_as_shown(commands["declare"])).status == 0
    await tab.page.wait_for_selector("#detail-title:text-is('Shard b-000')")
    assert tab.errors_except("404") == []


async def test_an_overdue_key_stands_out_and_says_why(tab, save_screenshot):
    (late,) = await tab.page.locator("#wakes tr.late").all_inner_texts()
    assert "min late" in late
    await save_screenshot(tab.page, "late-wakes")
    await tab.page.click("#wakes tr.late button")
    text = await read_text(tab, "#detail-body p")
    assert "min late. Due keys are still asleep, because no executor takes shards." in text
    await save_screenshot(tab.page, "late-wake")
    await tab.page.fill("#detail-reason", "unpaid")
    assert (await run_as_shown((await read_commands(tab))["drain"])).status == 0
    await tab.page.wait_for_selector("#detail dd:text-is('unpaid')")


async def test_a_sleeping_key_is_suggested_even_if_it_is_not_listed(tab):
    for text, key in {"B-005": "b-005", "-late kye": "-late key", "B-105": "b-105"}.items():
        await find_shard(tab, text)
        assert await read_text(tab, "#detail-near li") == key
        await tab.page.click("#detail-close")


async def test_stuck_messages_are_listed_beside_the_wakes_until_their_repair(open_tab):
    async with ready_node_and_client() as (_, api):
        path = await api.create_namespace()
        sequences = itertools.count(1)

        async def report(**fields):
            await api.heartbeat(path, "a", next(sequences), **fields)

        async def shows(rows, **fields):
            await report(**fields)
            return [[*row.values()] for row in (await read_table(tab, "messages")).values()] == rows

        await report()
        tab = await open_tab(f"{api.base_url}/#ns={namespace_name(path)}")
        dead, overdue = {"count": 2, "oldest": "<b>bad</b>"}, {"count": 70, "oldest": "late"}
        rows = [["overdue", "70", "late"], ["dead", "2", "<b>bad</b>"]]
        await wait_until(lambda: shows(rows, messages={"dead": dead, "overdue": overdue}), 30)
        assert await tab.page.is_visible("#wakes-card + #messages-card")
        assert "message list --database <url>" in await read_text(tab, "#holds")
        await wait_until(lambda: shows(rows[1:], messages={"dead": dead}), 30)
        await wait_until(lambda: shows([]), 30)
        assert await tab.page.is_hidden("#messages-card")
        assert tab.errors == []
