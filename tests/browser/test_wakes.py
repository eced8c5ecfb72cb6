"""The dashboard lists the sleeping keys, and says when each one wakes."""

from datetime import datetime

from shard_coordinator import Operator, ShardRecord
from tests.api.client import namespace_name, ready_node_and_client
from tests.browser.page import BROWSER_MARKS, read_table, read_text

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
