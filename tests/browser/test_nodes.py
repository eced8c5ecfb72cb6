"""The dashboard's table of nodes shows each node's faults, even before a namespace exists.

The page requests the health of every node. The faults here are a tokens file that cannot be
reloaded, tokens that differ between nodes, and replicas whose state has diverged. A node is
*outvoted* if a majority has another state.

The nodes n1 to n3 run in this process, and reload their tokens file when it changes.
`open_tab(url)` opens a browser tab, whose `page` is Playwright's and whose `errors` come from its
console. A request without an accepted token logs a 401 there, which the tests allow.
"""

import asyncio
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.core.rules import expiry
from coordinator.leader import divergence
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    OpenTab,
    SaveScreenshot,
    Tab,
    find_overflowing_elements,
    read_table,
    read_text,
)
from tests.diverging_cluster import DivergingCluster
from tests.waiting import until

pytestmark = BROWSER_MARKS

PHONE_WIDTH = 390


async def wait_for_health(tab: Tab, *, n1: str, n2: str, n3: str) -> None:
    """Wait until the Health cell of each node contains the given text."""

    async def matches() -> bool:
        cells = [row["Health"] for row in (await read_table(tab, "nodes")).values()]
        return len(cells) == 3 and n1 in cells[0] and n2 in cells[1] and n3 in cells[2]

    await until(matches, TIMEOUT_S)


async def test_an_empty_cluster_shows_the_faults_of_every_node(
    open_tab: OpenTab, tmp_path: Path, save_screenshot: SaveScreenshot
):
    # n1 and n2 share a tokens file with one token, labelled "viewer". n3 has its own copy.
    shared_tokens = write_tokens_file(tmp_path, viewer={"role": "viewer"})
    n3_tokens_path = tmp_path / "n3.toml"
    n3_tokens_path.write_text(shared_tokens.path.read_text())
    n3_tokens_path.chmod(0o600)
    n1, n2, n3 = cluster_settings(count=3, extra_toml=shared_tokens.settings_toml)
    n3 = replace(n3, security=replace(n3.security, tokens_file=str(n3_tokens_path)))
    async with running_nodes(n1, n2, n3) as nodes:
        await until(lambda: all(node.consensus.status().leader for node in nodes), TIMEOUT_S)
        tab = await open_tab(n1.api_url, width=PHONE_WIDTH)
        await tab.page.fill("#token", shared_tokens["viewer"])
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#empty")
        await wait_for_health(tab, n1="no faults", n2="no faults", n3="no faults")
        assert await tab.page.is_visible("#nodes")

        # n3 refuses to reload an empty tokens file.
        n3_tokens_path.write_text("")
        await wait_for_health(tab, n1="no faults", n2="no faults", n3="reload refused")
        await tab.page.wait_for_selector("#banner:has-text('Faults on n3.')")
        assert await find_overflowing_elements(tab) == []
        await save_screenshot(tab.page, "refused-reload-narrow")

        n3_tokens_path.write_text(shared_tokens.path.read_text())
        # n3's file is valid again, but only n1 and n2 get a new token. Each node's row then names
        # the nodes whose tokens differ from its own.
        shared_tokens.add("new", role="viewer")
        await wait_for_health(
            tab,
            n1="different tokens than n3",
            n2="different tokens than n3",
            n3="different tokens than n1, n2",
        )
        assert tab.errors_except("401") == []

        # Comment out the line of the page's token on n3. That node then rejects the page, which
        # shows its health as unknown and does not prompt for another token.
        n3_tokens_path.write_text(shared_tokens.path.read_text().replace('"viewer" =', "# "))
        await wait_for_health(tab, n1="no faults", n2="no faults", n3="unknown")
        assert await tab.page.is_hidden("#login")


async def test_divergence_is_shown(
    open_tab: OpenTab,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    save_screenshot: SaveScreenshot,
):
    """The test makes n3 diverge through a bug of earlier releases.

    Those releases wrote a log entry that expires pins without naming them, so each node chose the
    pins itself. Here eight pins are due, and one entry may expire only four. n3 has restarted from
    a snapshot, and therefore chooses other pins than n1 and n2.
    """
    # Nodes compare their states every second.
    monkeypatch.setattr(divergence, "INTERVAL_S", 1.0)
    monkeypatch.setattr(divergence, "RETRY_S", 0.2)
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 4)
    cluster = DivergingCluster(tmp_path)
    try:
        await cluster.start_with_two_executors()
        await cluster.diverge_by_expiring_pins(restarted=["n3"])
        await until(lambda: cluster.comparison("n3").is_outvoted, TIMEOUT_S)
        tab = await open_tab(cluster.settings["n1"].api_url)
        await wait_for_health(
            tab, n1="different state than n3", n2="different state than n3", n3="is outvoted"
        )
        await tab.page.wait_for_selector("#status.bad")
        await save_screenshot(tab.page, "diverged-light")
    finally:
        await cluster.stop_all()


async def test_other_nodes_are_unknown_at_a_url_that_is_not_advertised(open_tab: OpenTab):
    async with running_nodes(*cluster_settings(count=3)) as nodes:
        # The nodes advertise 127.0.0.1. A page opened as localhost cannot query the other nodes,
        # and names the URL to use instead.
        tab = await open_tab(nodes[0].settings.api_url.replace("127.0.0.1", "localhost"))
        await tab.page.wait_for_selector("#advice:has-text('check the other nodes')")
        await wait_for_health(tab, n1="no faults", n2="unknown", n3="unknown")
        assert nodes[0].settings.api_url in await read_text(tab, "#advice")
        assert tab.errors == []


@pytest.mark.parametrize("fault", ["stop", "hang"])
async def test_nodes_that_do_not_respond_are_not_shown_as_they_last_were(
    open_tab: OpenTab, save_screenshot: SaveScreenshot, fault: str
):
    extra = "\n[namespaces.flights]\nkind = 'open'\n"
    async with running_nodes(*cluster_settings(count=3, extra_toml=extra)) as nodes:
        tab = await open_tab(nodes[0].settings.api_url)
        await wait_for_health(tab, n1="no faults", n2="no faults", n3="no faults")
        if fault == "hang":
            await tab.page.route("**/v1/**", lambda _: None)
        else:
            await asyncio.gather(*(node.stop() for node in nodes))
        await tab.page.wait_for_selector("#nodes-card.stale")
        text = await read_text(tab, "#nodes") + await read_text(tab, "#tile-leader-more")
        await save_screenshot(tab.page, f"nodes-{fault}")
        assert not re.search(r"connected|leader|follower|no faults|ago|just now|of 3", text)
