"""The dashboard works in Chromium behind the example nginx and HAProxy configurations.

The proxy serves three nodes under the path prefix `/shards`, with TLS and tokens. One certificate
serves the proxy and the nodes, and is its own CA. `open_tab(url)` opens a browser tab, whose `page`
is Playwright's and whose `errors` come from its console.
"""

import os
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from shard_coordinator import Operator
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tokens_file import write_tokens_file
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    OpenTab,
    Tab,
    read_commands,
    read_text,
    wait_for_script,
)
from tests.browser.shell import run_as_shown
from tests.ports import free_port
from tests.system.proxies import configure_proxy, make_certificate
from tests.waiting import until

pytestmark = BROWSER_MARKS


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def _skip_and_sign_out(tab: Tab, url: str) -> None:
    """Neither leaves the proxy's prefix, and Back then restores nothing."""
    await tab.page.click("#detail-close")
    await wait_for_script(tab, "location.hash === '#ns=jobs'")
    await tab.page.press(".skip", "Enter")
    assert tab.page.url == f"{url}/#ns=jobs"
    await tab.page.goto(f"{url}/#ns=other")
    await tab.page.click("#sign-out")
    await tab.page.go_back()
    await wait_for_script(tab, "url => location.href === url", f"{url}/#")
    assert await tab.page.title() == "Shard Coordinator"


@pytest.mark.parametrize("proxy", ["nginx", "haproxy"])
async def test_requests_links_and_commands_use_the_proxy(
    open_tab: OpenTab, tmp_path: Path, proxy: str
):
    program = shutil.which(proxy, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip(f"{proxy} is not installed")
    ca, tokens = make_certificate(tmp_path), write_tokens_file(tmp_path, admin={"role": "operator"})
    settings = cluster_settings(
        count=3,
        extra_toml=f'trusted_proxies = ["127.0.0.1"]\n{tokens.settings_toml}api_ca = "{ca}"\n'
        f'api_certificate = "{ca}"\napi_key = "{tmp_path}/proxy.pem.key"\n'
        "[namespaces.jobs]\nkind = 'open'\n",
    )
    port = free_port()
    address = f"127.0.0.1:{port}"
    url = f"https://{address}/shards"
    tab = await open_tab("about:blank", ignore_https_errors=True)

    async with running_nodes(*settings) as nodes:
        await until(lambda: all("jobs" in node.store.state.namespaces for node in nodes), TIMEOUT_S)
        arguments = configure_proxy(proxy, tmp_path, address, settings)
        with subprocess.Popen([program, *arguments]) as process:  # noqa: ASYNC220 - returns at once
            try:
                requested: list[str] = []
                tab.page.on("request", lambda request: requested.append(request.url))
                await until(lambda: _is_listening(port), TIMEOUT_S)
                await tab.page.goto(url)
                await tab.page.fill("#token", tokens["admin"])
                await tab.page.press("#token", "Enter")
                await tab.page.wait_for_selector("#status.live")
                async with Operator(
                    url, token=tokens["admin"], tls=ssl.create_default_context(cafile=ca)
                ) as operator:
                    await operator.declare_shards("jobs", ["a/b c"])
                await tab.page.wait_for_selector("#tile-shards:text-is('1')")
                await tab.page.fill("#find-key", "a/b c")
                await tab.page.press("#find-key", "Enter")
                await tab.page.wait_for_selector("#detail[open] .facts")
                assert await read_text(tab, "#detail-title") == "Shard a/b c"
                assert await tab.page.is_hidden("#banner")
                assert (await read_text(tab, "#detail-link code")).startswith(f"{url}/#")
                await tab.page.fill("#detail-reason", "through the proxy")
                line = (await read_commands(tab))["drain"]
                result = await run_as_shown(
                    line, SHARDCTL_TOKEN=tokens["admin"], SHARDCTL_CA_FILE=ca
                )
                assert result.status == 0, result.err
                await tab.page.wait_for_selector("#detail dd:text-is('through the proxy')")
                # The page goes on through the proxy when the leader stops.
                name = nodes[0].consensus.status().leader
                leader = next(node for node in nodes if node.settings.node.name == name)
                errors_before = tab.errors_except("401")
                await leader.stop()
                await tab.page.wait_for_selector("#banner:has-text('Unreachable')")
                await tab.page.wait_for_selector("#tile-leader-more:has-text('2 of 3')")
                await tab.page.wait_for_selector("#detail-status.live")
                assert [request for request in requested if not request.startswith(url)] == []
                # Requests get 401 until the token is entered.
                assert errors_before == []
                await _skip_and_sign_out(tab, url)
                await tab.page.close()
            finally:
                process.kill()
