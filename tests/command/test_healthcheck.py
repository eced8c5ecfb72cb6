"""`shard-coordinator --ping`, the health check for containers.

`is_alive(settings)` requests `/livez` from the local node that the settings describe. It blocks, so
the tests call it in a thread while the node runs on their event loop.

`cluster_settings()` returns a list with the settings of one node on free loopback ports, and
`running_nodes` runs that node. `tls_cluster_settings(folder)` does the same for a node that uses
the certificates and the tokens file in that folder.
"""

import asyncio
import shutil
import socket
from pathlib import Path
from unittest.mock import patch

import pytest

from coordinator.command.healthcheck import is_alive
from coordinator.config.settings import parse_settings
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.tls import tls_cluster_settings
from tests.api.tokens_file import write_tokens_file
from tests.rig.nodes import make_certificates


async def test_a_running_node_passes_and_a_stopped_one_fails() -> None:
    (settings,) = cluster_settings()
    async with running_nodes(settings):
        assert await asyncio.to_thread(is_alive, settings)
    assert not await asyncio.to_thread(is_alive, settings)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
async def test_the_check_works_with_tokens_and_tls(tmp_path: Path) -> None:
    make_certificates(tmp_path, "localhost")
    write_tokens_file(tmp_path)
    (settings,) = tls_cluster_settings(tmp_path)
    async with running_nodes(settings):
        assert await asyncio.to_thread(is_alive, settings)


def test_a_port_that_accepts_connections_but_never_responds_fails() -> None:
    (settings,) = cluster_settings()
    with socket.create_server(settings.api_address):  # like a stalled node
        assert not is_alive(settings, timeout_s=0.2)


async def test_a_wildcard_address_is_checked_on_loopback() -> None:
    (settings,) = cluster_settings()
    _host, port = settings.api_address
    wildcard = parse_settings(
        f"""
        storage.dir = ""
        [node]
        name = "n1"
        peers = {{ n1 = "127.0.0.1:7071" }}
        [api]
        bind = "0.0.0.0:{port}"
        advertised_url = "http://127.0.0.1:{port}"
        [security]
        insecure = true
        """,
        {},
    )
    async with running_nodes(settings):
        # Linux takes 0.0.0.0 for loopback by itself, so success alone would prove nothing.
        with patch("socket.create_connection", wraps=socket.create_connection) as connect:
            assert await asyncio.to_thread(is_alive, wildcard)
    assert connect.call_args.args[0] == ("127.0.0.1", port)
