"""Every node responds to HEAD with the status of the GET, and sends no body.

The requests use a raw socket, because an HTTP client would hide a body that was sent by mistake.
"""

import asyncio

from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes


async def test_leader_and_followers_serve_head(monkeypatch):
    # Treat nearly every response as large, so that the code that writes in pieces is covered.
    monkeypatch.setattr("coordinator.api.http.body_limits.LARGE_BYTES", 10)
    async with running_nodes(*cluster_settings(count=3)) as nodes, api_client(nodes[0]) as api:
        await wait_until_ready(api)
        ns_path = await api.create_namespace()
        paths = [
            "/",
            "/assets/main.js",
            "/metrics",
            "/v1/cluster/holds",
            ns_path,
            f"{ns_path}/routing",
        ]
        for node in nodes:
            for path in [*paths, "/v1/namespaces/none"]:
                reader, writer = await asyncio.open_connection(*node.settings.api_address)
                request = f"HEAD {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
                writer.write(request.encode())
                head, _, body = (await asyncio.wait_for(reader.read(), 5)).partition(b"\r\n\r\n")
                writer.close()
                assert (int(head.split()[1]), body) == (200 if path in paths else 404, b""), path
