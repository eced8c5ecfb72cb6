"""Every node responds to HEAD with the status of the GET, and sends no body.

The requests use a raw socket, because an HTTP client would hide a body that was sent by mistake.
"""

from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.raw_http import send_and_read_until_closed, status_of


async def test_leader_and_followers_serve_head(monkeypatch):
    # Treat nearly every response as large, so that the code that writes in pieces is covered.
    monkeypatch.setattr("coordinator.api.http.body_limits.LARGE_BYTES", 10)
    async with running_nodes(*cluster_settings(count=3)) as nodes, api_client(nodes[0]) as api:
        await wait_until_ready(api)
        ns_path = await api.create_namespace()
        existing = ["/", "/assets/main.js", "/metrics", "/v1/cluster/holds"]
        statuses = dict.fromkeys([*existing, ns_path, f"{ns_path}/routing"], 200)
        statuses["/v1/namespaces/unknown"] = 404
        for node in nodes:
            for path, status in statuses.items():
                request = f"HEAD {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
                response = await send_and_read_until_closed(node, request.encode())
                _, _, body = response.partition(b"\r\n\r\n")
                assert (status_of(response), body) == (status, b""), path
