"""Settings and clients for nodes whose API port uses TLS.

The tests that need HTTPS, such as those of client certificates, forwarding and the health check,
build their in-process nodes with these.
"""

import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
from msgspec.structs import replace

from coordinator.config.settings import Settings
from coordinator.node import Node
from tests.api.nodes import cluster_settings
from tests.waiting import until


def tls_cluster_settings(folder: Path, count: int = 1, extra_toml: str = "") -> list[Settings]:
    """Return the settings of nodes at https://localhost that declare the namespace `jobs`.

    `folder` has their certificate, its CA and the tokens file. `extra_toml` follows the keys of
    `[security]`.
    """
    toml = f"""
        [security]
        tokens_file = "{folder}/tokens.toml"
        api_certificate = "{folder}/localhost.pem"
        api_key = "{folder}/localhost.key"
        api_ca = "{folder}/ca.pem"
        {extra_toml}
        [namespaces.jobs]
        kind = "open"
        """
    return [_advertise_localhost(node) for node in cluster_settings(count, extra_toml=toml)]


def _advertise_localhost(settings: Settings) -> Settings:
    _, port = settings.api_address
    return replace(settings, api=replace(settings.api, advertised_url=f"https://localhost:{port}"))


@contextlib.asynccontextmanager
async def tls_session(folder: Path, certificate: str = "") -> AsyncIterator[aiohttp.ClientSession]:
    """Yield a client that trusts the folder's CA, and opens a new connection for each request.

    `certificate` is the file name, without a suffix, of a client certificate to present.
    """
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    if certificate:
        context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    connector = aiohttp.TCPConnector(ssl=context, force_close=True)
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session


async def wait_for_jobs_namespace(*nodes: Node) -> None:
    await until(lambda: all("jobs" in node.store.state.namespaces for node in nodes))
