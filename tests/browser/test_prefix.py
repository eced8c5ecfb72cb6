"""The dashboard works in Chromium behind the example nginx configuration.

That proxy serves three nodes under the path prefix `/shards`, with TLS and tokens. One certificate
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
from tests.browser.page import BROWSER_MARKS, TIMEOUT_S, OpenTab, read_text
from tests.ports import free_port
from tests.system.proxies import configure_proxy, make_certificate
from tests.waiting import until

pytestmark = BROWSER_MARKS

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin") or ""


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.skipif(not NGINX, reason="nginx is not installed")
async def test_every_request_stays_below_the_prefix(open_tab: OpenTab, tmp_path: Path):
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
        arguments = configure_proxy("nginx", tmp_path, address, settings)
        with subprocess.Popen([NGINX, *arguments]) as nginx:  # noqa: ASYNC220 - returns at once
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
                assert [request for request in requested if not request.startswith(url)] == []
                # Requests get 401 until the token is entered.
                assert tab.errors_except("401") == []
                await tab.page.close()
            finally:
                nginx.kill()
