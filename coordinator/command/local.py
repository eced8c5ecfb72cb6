"""The node behind `local://`. The kit starts it, and passes it the lock on its folder.

It opens no port: its API is a socket in that folder. If clients of an earlier node are still
running, it waits out their leases like any other node, because the journal may have been deleted or
replaced. Otherwise it assigns shards at once.
"""

import asyncio
import dataclasses
import math
import os
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any, Final

import uvloop

from coordinator.api.app import APP_CONTEXT
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.server.acceptor import Acceptor
from coordinator.command.dev import HEARTBEAT, LIMITS, POLICY, OnDemandNamespaces
from coordinator.command.local_claims import NamespaceClaims
from coordinator.config.settings import (
    ApiSettings,
    LogLevel,
    LogSettings,
    NodeSettings,
    Settings,
    StorageSettings,
)
from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.node import Node
from coordinator.process import StartOptions, run
from shard_coordinator.network.local import local_choice, local_folder, local_marks

UNUSED_S: Final = 30.0
"""How long the node stays without a connection. It spans a restart of the application."""
TERMINATION_S: Final = 30.0
"""How long SIGTERM waits for clients. A service manager signals them and the node together, and
their final saves need leases."""
_CHECK_S: Final = 0.25
_STARTING_SOCKET: Final = "starting.sock"  # clients see the socket only once the node leads


class _SocketAcceptor(Acceptor):
    async def open(self, host: str, port: int, received_bytes: int | None = None) -> None:
        del host, port, received_bytes
        Path(_STARTING_SOCKET).unlink(missing_ok=True)  # noqa: ASYNC240 - nothing else runs yet
        listening = socket.socket(socket.AF_UNIX)
        listening.bind(_STARTING_SOCKET)
        self.accept_from(listening)


class _ConsensusWithoutPort(ConsensusNode):
    def __init__(self, config: ConsensusConfig, *arguments: Any, **options: Any) -> None:
        super().__init__(dataclasses.replace(config, listens=False), *arguments, **options)


class _LocalNode(Node):
    consensus_type = _ConsensusWithoutPort
    port_type = _SocketAcceptor


class _Lifetime:
    """Publishes the node's socket, and ends the node once it is unused or its socket is gone."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._terminated_at = math.inf
        self._is_default = not os.environ.get(local_folder.FOLDER_VARIABLE)
        self._mark = local_choice.show_default_folder(folder) if self._is_default else None
        self._claims: NamespaceClaims | None = None

    def begin(self, node: Node) -> None:
        has_clients = local_marks.may_have_clients(self._folder)
        if not has_clients:
            node.leader.restart.trust()
        app = node.app[APP_CONTEXT]
        unknown_leases_s = 2 * POLICY.lease_ttl_s if has_clients else 0.0
        self._namespaces = OnDemandNamespaces(app, unknown_leases_s=unknown_leases_s)
        if self._is_default and sys.platform == "linux":
            self._claims = NamespaceClaims(app, self._folder)
        app.before_handler = self._prepare
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._terminate)
        self._task = asyncio.create_task(self._run(node))

    async def _prepare(self, operation: str, ctx: RequestContext[Any]) -> None:
        if self._claims is not None and operation == HEARTBEAT:
            self._claims.require(ctx.namespace_name, is_joining=ctx.decode_body().joining)
        await self._namespaces.prepare(operation, ctx)

    def _terminate(self) -> None:
        self._terminated_at = min(self._terminated_at, time.monotonic())

    async def _run(self, node: Node) -> None:
        try:
            async with asyncio.timeout(UNUSED_S):
                while not (node.leader.is_leading and node.store.state.cluster_id):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            Path(_STARTING_SOCKET).replace(local_folder.SOCKET)  # noqa: ASYNC240
            await self._wait_until_unused(node)
        finally:
            signal.raise_signal(signal.SIGINT)

    async def _wait_until_unused(self, node: Node) -> None:
        identity, used_at = local_folder.socket_identity(Path()), time.monotonic()
        while True:
            await asyncio.sleep(_CHECK_S)
            if identity is None or local_folder.socket_identity(self._folder) != identity:
                os._exit(0)  # closing the journal could remove the files of a successor
            if self._claims is not None:
                await self._claims.update()
            now = time.monotonic()
            if node.store.stats.connections():
                used_at = now
            elif now >= min(used_at + UNUSED_S, self._terminated_at):
                return
            if now >= self._terminated_at + TERMINATION_S:
                return


def main() -> None:
    """Run the node. The arguments are its folder and the locked descriptor of that folder."""
    folder = Path(sys.argv[1])
    os.fchdir(int(sys.argv[2]))  # a socket's path must be short
    os.umask(0o077)
    Path(local_folder.PID).write_text(f"{os.getpid()}\n")
    settings = Settings(
        node=NodeSettings(name="local", peers={"local": "localhost:0"}),
        api=ApiSettings(advertised_url="local:"),
        storage=StorageSettings(dir=str(Path("journal").absolute())),
        limits=LIMITS,
        log=LogSettings(level=LogLevel.WARNING),
    )
    options = StartOptions(
        settings=settings,
        load=lambda: settings,
        on_start=_Lifetime(folder).begin,
        node_type=_LocalNode,
    )
    status = uvloop.run(run(options))
    Path(local_folder.PID).unlink(missing_ok=True)
    sys.exit(status)
