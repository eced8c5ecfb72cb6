"""Checks that no token or private key leaks from a real cluster with TLS and debug logging.

The test uses the cluster, sends it bad requests and reloads its tokens. It then searches the logs,
journals, responses, command lines and shardctl's output for every secret.

`SecuredNodes` keeps each token in `nodes.tokens` by label, and in the file `LABEL.token`. It starts
with the operator token "admin".
"""

import asyncio
import contextlib
import io
import logging
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from shard_coordinator import Executor, Operator, Router, errors
from tests.client.callback_log import noop
from tests.rig.processes import Processes
from tests.system.secured import SecuredNodes
from tests.waiting import until

pytestmark = pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")

NAMESPACE = "orders"


class RecordingClient:
    """Records every response, including its headers."""

    def __init__(self, nodes):
        self._nodes = nodes
        self.responses = []

    async def request(self, url, method="GET", token="", **options):
        headers = options.pop("headers", {})
        if token:
            headers = headers | {"Authorization": f"Bearer {token}"}
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=self._nodes.tls)) as session,
            session.request(method, url, headers=headers, **options) as response,
        ):
            self.responses.append(f"{response.raw_headers!r} {await response.read()!r}")
            return response.status


def secrets_of(nodes):
    """Return the tokens, with and without their prefix, and the lines of the private keys."""
    secrets = set(nodes.tokens.values())
    secrets |= {token.removeprefix("shc_") for token in nodes.tokens.values()}
    for key in nodes.certs.glob("*.key"):
        # Long lines are key material. The BEGIN and END lines are shorter.
        secrets |= {line for line in key.read_text().splitlines() if len(line) > 40}
    assert len(secrets) > 10  # more than the tokens, so the keys were found
    return secrets


async def send_bad_requests(nodes, client):
    """Trigger each kind of error that a response or log line can report."""
    admin, worker = nodes.tokens["admin"], nodes.tokens["worker"]
    for api in nodes.api_urls.values():
        ns = f"{api}/v1/namespaces/{NAMESPACE}"
        # A token of the wrong role, a truncated one, and none.
        assert await client.request(f"{ns}/routing", token=worker) == 403
        assert await client.request(f"{ns}/routing", token=admin[:-1]) == 401
        assert await client.request(f"{ns}/routing") == 401
        # A valid token in the wrong place.
        assert await client.request(f"{ns}?token={admin}", token=admin) == 422
        assert await client.request(ns, headers={"Authorization": f"Basic {admin}"}) == 401
        assert await client.request(ns, headers={"X-Token": admin}) == 401
        # Authenticated requests with an unknown path, a bad body or an unsupported method.
        assert await client.request(f"{ns}/drains/none", token=admin) == 404
        assert await client.request(ns, "PATCH", token=admin, data=b"{broken") in {415, 422}
        oversized_body = io.BytesIO(b"x" * 2 * 1024 * 1024)
        assert await client.request(f"{ns}/shards", "POST", token=admin, data=oversized_body) == 413
        assert await client.request(f"{ns}/executors", "POST", token=admin) == 405
        # Responses that describe the node must not contain a secret either.
        for path in ("/metrics", "/v1/cluster?digest=true", f"/v1/namespaces/{NAMESPACE}/events"):
            assert await client.request(api + path, token=admin) == 200
        for path in ("/openapi.json", "/problems/unauthenticated", "/readyz?verbose"):
            assert await client.request(api + path) == 200
        await send_malformed_http(api, nodes, admin)


async def send_malformed_http(api, nodes, token):
    """Send a malformed request that contains a token."""
    host, port = api.removeprefix("https://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=nodes.tls)
    writer.write(f"GET / HTTP/9.9\r\nAuthorization: Bearer {token}\r\n\x00\r\n\r\n".encode())
    with contextlib.suppress(ConnectionError):
        await reader.read()
    writer.close()


async def use_normally(nodes: SecuredNodes):
    """Run an executor, a router and an operator, each with its own token file."""

    def credentials(label):
        return {"tls": nodes.tls, "token_file": nodes.folder / f"{label}.token"}

    def new_executor(name):
        options = {"on_start": noop, "on_stop": noop, **credentials("worker")}
        return Executor(nodes.urls, namespace=NAMESPACE, name=name, **options)

    async with Operator(nodes.urls, **credentials("admin")) as operator:
        policy = {"lease_ttl_s": 1.0, "heartbeat_interval_s": 0.2, "initial_hold_s": 0.0}
        await operator.create_namespace(NAMESPACE, policy=policy)
        async with (
            new_executor("w-1") as executor,
            Router(nodes.urls, namespace=NAMESPACE, **credentials("router")) as router,
        ):
            await router.lookup("a/b", timeout_s=20.0)
            await until(executor.running)
            # An operator action is recorded with the token's label, in place of the token.
            await operator.drain_shard(NAMESPACE, "a/b", reason="to see the label")
            events = await operator.events(NAMESPACE)
            assert "admin" in {event.by for event in events.events}
        # The worker's token does not cover this executor name.
        with pytest.raises(errors.Forbidden):
            async with new_executor("x-1"):
                pass


async def reload_a_tokens_file_with_a_plaintext_secret(nodes: SecuredNodes):
    """Each node refuses the reload, and logs that it keeps its tokens."""
    nodes.write_tokens_file(appended=f'"spare" = "{nodes.tokens["admin"]}"\n')
    for name in nodes.names:
        nodes.send_signal(name, signal.SIGHUP)
        await nodes.wait_for_log(name, "tokens_kept")


async def use_a_revoked_token_until_every_node_rejects_it(nodes: SecuredNodes, client):
    async def is_rejected(api):
        url = f"{api}/v1/namespaces/{NAMESPACE}/executors/w-1/assignments?incarnation=i"
        return await client.request(url, token=nodes.tokens["worker"]) == 401

    nodes.revoke_token("worker")
    for api in nodes.urls:
        await until(partial(is_rejected, api))


async def shardctl(nodes, *args):
    """Run shardctl as a subprocess and capture its output."""
    environment = os.environ | {
        "SHARDCTL_ENDPOINTS": ",".join(nodes.urls),
        "SHARDCTL_CA_FILE": str(nodes.certs / "ca.pem"),
        "SHARDCTL_TOKEN": nodes.tokens["admin"],
    }
    return await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-m", "shard_coordinator.cli.main", *args],
        capture_output=True, text=True, env=environment, timeout=50, check=False,
    )  # fmt: skip


def command_lines_of(processes, names):
    """Return these processes' command lines, which any local process can read."""
    return "".join(
        Path(f"/proc/{processes.running[name].pid}/cmdline").read_text() for name in names
    )


@pytest.mark.slow
async def test_no_output_or_stored_file_contains_a_secret(tmp_path, caplog):
    caplog.set_level(logging.DEBUG)
    async with Processes(tmp_path) as processes:
        nodes = SecuredNodes(tmp_path, processes, log_format="json")
        nodes.add_token(
            "worker", "--role", "executor", "--namespace", NAMESPACE, "--executor", "w-*"
        )
        nodes.add_token("router", "--role", "router")
        client = RecordingClient(nodes)
        async with nodes:
            await use_normally(nodes)
            await send_bad_requests(nodes, client)
            printed = [
                await shardctl(nodes, "-n", NAMESPACE, "events", "list", "-o", "json"),
                await shardctl(nodes, "-n", "absent", "shard", "list"),
            ]
            assert printed[0].returncode == 0, printed[0].stderr
            arguments = command_lines_of(processes, nodes.names)
            await reload_a_tokens_file_with_a_plaintext_secret(nodes)
            await use_a_revoked_token_until_every_node_rejects_it(nodes, client)
            # Include the log lines of a clean shutdown.
            leader = await nodes.wait_for_leader()
            assert await nodes.terminate(leader) == 0
    secrets = secrets_of(nodes)
    files = {path for path in tmp_path.rglob("*") if path.is_file()}
    secret_files = set(tmp_path.glob("*.token")) | set(nodes.certs.glob("*.key"))
    outputs = {str(path): path.read_bytes() for path in files - secret_files}
    outputs |= {
        "responses": "".join(client.responses).encode(),
        "shardctl": "".join(result.stdout + result.stderr for result in printed).encode(),
        "arguments": arguments.encode(),
        "the kit's log": caplog.text.encode(),
    }
    # The search does cover logs, settings, journals and the log lines of rejected requests.
    assert {path.suffix for path in files} >= {".log", ".toml"}
    assert any("-journal" in path for path in outputs)
    assert b"turned_away" in b"".join(outputs.values()), "refused requests are logged"
    leaks = [
        (where, secret[:6])
        for where, data in outputs.items()
        for secret in secrets
        if secret.encode() in data
    ]
    assert leaks == []
