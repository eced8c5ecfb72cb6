"""Runs coordinator nodes as loopback processes for benchmarks and system tests.

The demo's `LocalNodes` chooses ports, starts and stops the nodes, and sends them requests. `Nodes`
adds the settings that only tests need.
"""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

import aiohttp

from coordinator.api.auth.tokens import generate_token, hash_token
from coordinator.demo.nodes import LocalNodes
from coordinator.provision.authority import issue_for_members
from tests.rig.processes import Processes

REQUEST_TIMEOUT_S: Final = 120.0
"""Enough for a request about a million shards on a busy machine."""
RETRYABLE_STATUSES: Final = {503, 504}
SERVER: Final = ("-m", "coordinator")


def make_certificates(folder: Path, *names: str, days: int = 365) -> Path:
    """Write a certificate for each name into the folder, and return the folder.

    If the folder already has a CA, that CA signs them.
    """
    issue_for_members(folder, names, days)
    return folder


class Nodes(LocalNodes):
    """A cluster with optional journals (Raft state on disk), tokens and TLS."""

    def __init__(
        self,
        folder: Path,
        processes: Processes,
        size: int = 3,
        *,
        has_journal: bool = False,
        has_tokens: bool = False,
        has_tls: bool = False,
        extra_settings: str = "",
        program: Sequence[str] = SERVER,
    ) -> None:
        """Prepare `size` nodes, named n1, n2 and so on, without starting them.

        With `has_tokens`, every request carries the operator token `token`. With `has_tls`, the
        API is addressed as localhost. `extra_settings` is TOML that is appended to each node's
        settings, and `program` the Python arguments that run a node.
        """
        super().__init__(folder, processes, size)
        self._certificates_dir = (
            make_certificates(folder / "certs", "localhost") if has_tls else None
        )
        if has_tls:
            self.api_urls = {
                name: url.replace("http://127.0.0.1", "https://localhost")
                for name, url in self.api_urls.items()
            }
        self.has_journal = has_journal
        self._extra_settings = extra_settings
        self.token = generate_token() if has_tokens else None
        self.program = program

    @property
    def ca_file(self) -> str:
        """The CA file for the API's certificate; empty without TLS."""
        return "" if self._certificates_dir is None else str(self._certificates_dir / "ca.pem")

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The SSL context that trusts the API; None without TLS."""
        return ssl.create_default_context(cafile=self.ca_file) if self.ca_file else None

    def _sections(self, name: str) -> str:
        """Return the TOML that `LocalNodes` writes after `[node]` in a node's settings file."""
        storage = f'[storage]\ndir = "{self.journal_dir(name) if self.has_journal else ""}"\n'
        return self._api_section(name) + storage + self._security_section() + self._extra_settings

    def _api_section(self, name: str) -> str:
        url = self.api_urls[name]
        if self._certificates_dir is None:
            return f'[api]\nbind = "{url.removeprefix("http://")}"\n'
        # The certificate is for a host name, so the node must advertise that name.
        port = url.rpartition(":")[2]
        return f'[api]\nbind = "127.0.0.1:{port}"\nadvertised_url = "https://localhost:{port}"\n'

    def _security_section(self) -> str:
        lines = [f'tokens_file = "{self._create_tokens_file()}"'] if self.token else []
        if self._certificates_dir is not None:
            certificate = self._certificates_dir / "localhost"
            lines += [f'api_certificate = "{certificate}.pem"', f'api_key = "{certificate}.key"']
            lines += [f'api_ca = "{self.ca_file}"']
        return "\n".join(["[security]", *lines, ""]) if lines else ""

    def _create_tokens_file(self) -> Path:
        path = self._folder / "tokens.toml"
        if self.token is not None and not path.exists():
            path.touch(0o600)
            digest = hash_token(self.token).hex()
            path.write_text(f'[tokens.bench]\nrole = "operator"\nsha256 = "{digest}"\n')
        return path

    @property
    def headers(self) -> dict[str, str]:
        """The headers that requests to this cluster need."""
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def journal_dir(self, name: str) -> Path:
        """The folder of a node's journal."""
        return self._folder / f"{name}-journal"

    def pid(self, name: str) -> int:
        """The process id of a running node."""
        return self._processes.running[name].pid

    async def request_leader(self, method: str, path: str, body: object = None) -> bytes:
        """Send an idempotent request to the leader, retrying across elections.

        Raises RuntimeError if the request is refused.
        """
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            while True:
                url = self.api_urls[await self.wait_for_leader()] + path
                with contextlib.suppress(aiohttp.ClientError):
                    status, content = await self.request(
                        method, url, body=body, timeout_s=REQUEST_TIMEOUT_S
                    )
                    if status < 300:
                        return content
                    if status not in RETRYABLE_STATUSES:
                        raise RuntimeError(f"{method} {path}: {status} {content[:300]!r}")
                await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def running_nodes(
    folder: Path, size: int = 3, *, has_journal: bool = False, program: Sequence[str] = SERVER
) -> AsyncIterator[Nodes]:
    """Run nodes with default settings until the context exits."""
    async with Processes(folder) as processes:
        nodes = Nodes(folder, processes, size, has_journal=has_journal, program=program)
        try:
            await nodes.start_all()
            yield nodes
        finally:
            await nodes.close_connections()
