"""The dashboard's table of nodes shows each node's faults, even before a namespace exists.

The page asks every node for its health. The faults here are a tokens file that cannot be reloaded,
tokens that differ between nodes, and replicas whose state has diverged.

`running_nodes(*cluster_settings(count=3))` runs nodes n1 to n3 in this process, and `window(url)`
opens a browser tab. `write_tokens_file` writes a tokens file, which nodes reload when it changes;
`shared["wall"]` is the secret of the token named "wall". A node is *outvoted* if a majority has
another state. Requests without an accepted token log a 401 in the console, which the tests allow.
"""

from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.core.rules import expiry
from coordinator.leader import divergence
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.conftest import Screenshot, Window
from tests.browser.page import MARKS, OpenPage, overflowing, table, text
from tests.diverging_cluster import DivergingCluster
from tests.waiting import until

pytestmark = MARKS


async def wait_for_health(tab: Window, *expected: str) -> None:
    """Wait until each node's health contains the expected text."""

    async def matches() -> bool:
        displayed = [row["Health"] for row in (await table(tab, "nodes")).values()]
        return len(displayed) == len(expected) and all(map(str.__contains__, displayed, expected))

    await until(matches, 60.0)


async def test_an_empty_cluster_shows_the_faults_of_every_node(
    window: OpenPage, tmp_path: Path, screenshot: Screenshot
):
    # n1 and n2 share a tokens file with the token "wall". n3 has its own copy.
    shared = write_tokens_file(tmp_path, wall={"role": "viewer"})
    n3_tokens = tmp_path / "n3.toml"
    n3_tokens.write_text(shared.path.read_text())
    n3_tokens.chmod(0o600)
    *others, third = cluster_settings(count=3, extra_toml=shared.settings_toml)
    third = replace(third, security=replace(third.security, tokens_file=str(n3_tokens)))
    async with running_nodes(*others, third) as nodes:
        await until(lambda: all(node.consensus.status().leader for node in nodes), 60.0)
        tab = await window(others[0].api_url, width=390)
        await tab.page.fill("#token", shared["wall"])
        await tab.page.press("#token", "Enter")
        await tab.page.wait_for_selector("#empty")
        await wait_for_health(tab, "no faults", "no faults", "no faults")
        assert await tab.page.is_visible("#nodes")

        # n3 refuses to reload an empty tokens file.
        n3_tokens.write_text("")
        await wait_for_health(tab, "no faults", "no faults", "reload refused")
        await tab.page.wait_for_selector("#banner:has-text('Faults on n3.')")
        assert await overflowing(tab) == []
        await screenshot(tab.page, "refused-reload-narrow")

        n3_tokens.write_text(shared.path.read_text())
        # n3's file is valid again, but only n1 and n2 get a new token. Each node's row then names
        # the nodes whose tokens differ from its own.
        shared.add("new", role="viewer")
        await wait_for_health(tab, "tokens than n3", "tokens than n3", "tokens than n1, n2")
        assert tab.errors_except("401") == []

        # Comment out the page's token on n3. That node's rejection does not cause a prompt.
        n3_tokens.write_text(shared.path.read_text().replace('"wall"', "# "))
        await wait_for_health(tab, "no faults", "no faults", "unknown")
        assert await tab.page.is_hidden("#login")


async def test_divergence_is_shown(
    window: OpenPage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, screenshot: Screenshot
):
    # Nodes compare their states every second.
    monkeypatch.setattr(divergence, "INTERVAL_S", 1.0)
    monkeypatch.setattr(divergence, "RETRY_S", 0.2)
    # One log entry expires only 4 of the 8 pins that are due below. With the bug, a node that
    # restarted from a snapshot picks other pins than the rest.
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 4)
    cluster = DivergingCluster(tmp_path)
    try:
        await cluster.start_with_two_executors()
        # Reproduce a bug of an earlier release, after which n3's state differs from the others'.
        await cluster.diverge_by_expiring_pins(restarted=["n3"])
        await until(lambda: cluster.comparison("n3").is_outvoted, 60.0)
        tab = await window(cluster.settings["n1"].api_url)
        await wait_for_health(tab, "state than n3", "state than n3", "is outvoted")
        await tab.page.wait_for_selector("#status.bad")
        await screenshot(tab.page, "diverged-light")
    finally:
        await cluster.stop_all()


async def test_other_nodes_are_unknown_at_a_url_that_is_not_advertised(window: OpenPage):
    async with running_nodes(*cluster_settings(count=3)) as nodes:
        # The nodes advertise 127.0.0.1. A page opened as localhost cannot ask the other nodes, and
        # names the URL to use instead.
        tab = await window(nodes[0].settings.api_url.replace("127.0.0.1", "localhost"))
        await tab.page.wait_for_selector("#advice:has-text('check the other nodes')")
        await wait_for_health(tab, "no faults", "unknown", "unknown")
        assert nodes[0].settings.api_url in await text(tab, "#advice")
        assert tab.errors == []
