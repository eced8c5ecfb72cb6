"""`shard-coordinator dev`: one loopback node that creates namespaces on first use.

A new namespace normally waits one lease, in case executors hold its shards from a lost cluster.
This node keeps one journal per port, so it knows every namespace in which it ever granted a lease
that may still be valid, also after a restart. Other namespaces skip the wait.
"""

import argparse
import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import uvloop

from coordinator.api.app import APP_CONTEXT
from coordinator.api.dispatch.context import AppContext, RequestContext
from coordinator.api.http.problems import refused
from coordinator.config.environment import misspelled_variables
from coordinator.config.loader import ENVIRONMENT_PREFIX
from coordinator.config.settings import (
    DEFAULT_API_PORT,
    ApiSettings,
    LimitSettings,
    LogLevel,
    LogSettings,
    NodeSettings,
    Settings,
    StorageSettings,
)
from coordinator.consensus import ConsensusError
from coordinator.core.commands import CloseWindow, CreateNamespace, Refused
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.node import Node
from coordinator.process import StartOptions, run
from shard_coordinator._support.parsing.values import (
    normalize_choice,
)
from shard_coordinator._support.tasks import shielded

POLICY: Final = Policy(initial_hold_s=0.0, mass_failure_hold_s=0.0)
"""On one machine, executors that stop responding together are not behind a network fault."""
LIMITS: Final = LimitSettings(connections=2_000, watch_waiters=1_000)  # fits common file limits
HEARTBEAT: Final = "executors.heartbeat"
_CREATING_OPERATIONS: Final = {
    HEARTBEAT,
    "routers.owner",
    "routers.routing",
    "shard_orders.declare",
}


class OnDemandNamespaces:
    """Creates missing namespaces, and closes the claim window of those that never had a lease."""

    def __init__(self, app: AppContext, *, unknown_leases_s: float = 0.0) -> None:
        """`unknown_leases_s` is how long leases that the journal does not record may last."""
        self._store, self._clock = app.store, app.clock
        self._unknown_until = app.clock.monotonic() + unknown_leases_s
        self._started_at_ms = app.clock.wall_ms()
        self._used: set[str] = set()
        """Names under which an executor may hold a lease."""
        self._closing: dict[str, asyncio.Task[None]] = {}
        self._close_new_windows()
        app.store.on_change(self._close_new_windows)

    async def prepare(self, operation: str, ctx: RequestContext[Any]) -> None:
        """Create the namespace that a request uses, and wait until it can assign shards."""
        if operation not in _CREATING_OPERATIONS or ctx.query.get("dry_run") == "true":
            return
        name = ctx.namespace_name
        if name not in self._store.state.namespaces:
            _ = ctx.app.cluster_id  # raises while the node is starting
            if ctx.cursor or (operation == HEARTBEAT and not ctx.decode_body().joining):
                self._used.add(name)  # the caller knows it from a journal that was deleted
            outcome = await self._store.execute(
                CreateNamespace(
                    namespace=name,
                    kind=NamespaceKind.OPEN,
                    shard_count=0,
                    policy=POLICY,
                    at_ms=self._clock.wall_ms(),
                )
            )
            if isinstance(outcome, Refused) and name not in self._store.state.namespaces:
                raise refused(outcome)
        if name in self._closing:
            await shielded(self._closing[name])

    def _close_new_windows(self) -> None:
        state = self._store.state
        for name in state.namespaces.keys() - self._used:
            info = state.namespaces[name].info
            is_new = info.created_at_ms >= self._started_at_ms  # not replayed from the journal
            if is_new and self._clock.monotonic() >= self._unknown_until:
                self._closing[name] = asyncio.create_task(self._close(name, info.created_revision))
        self._used.update(state.namespaces, state.former)

    async def _close(self, name: str, revision: int) -> None:
        at_ms = self._clock.wall_ms()
        with contextlib.suppress(ConsensusError):  # the window then ends after one lease
            await self._store.execute(
                CloseWindow(namespace=name, created_revision=revision, at_ms=at_ms)
            )
        del self._closing[name]


def dev_settings(port: int, level: LogLevel = LogLevel.WARNING) -> Settings:
    """Return the settings of the development node whose API is on `port`."""
    state_home = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state").expanduser()
    return Settings(
        node=NodeSettings(name="dev", peers={"dev": f"127.0.0.1:{port + 1}"}),
        api=ApiSettings(bind=f"127.0.0.1:{port}"),
        storage=StorageSettings(dir=str(state_home / "shard-coordinator" / f"dev-{port}")),
        limits=LIMITS,
        log=LogSettings(level=level),
    )


def enable(node: Node) -> None:
    """Make a started node create namespaces on first use, and print its address."""
    node.leader.restart.trust()  # assign at once after a restart
    app = node.app[APP_CONTEXT]
    app.before_handler = OnDemandNamespaces(app).prepare
    sys.stderr.write(
        f"Development node and dashboard: {node.settings.api_url} (Ctrl-C to stop)\n"
        f"State is kept in {node.settings.storage.dir}\n"
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="shard-coordinator dev",
        description="Run one node on 127.0.0.1 that creates namespaces on first use.",
        epilog="State is kept under $XDG_STATE_HOME (default: ~/.local/state).",
    )
    parser.add_argument(
        "--port",
        type=int,
        default=DEFAULT_API_PORT,
        help=f"API port (default: {DEFAULT_API_PORT}); the next port is used too",
    )
    parser.add_argument(
        "--log-level",
        type=normalize_choice,
        choices=[level.value for level in LogLevel],
        default="warning",
        help="default: warning",
    )
    return parser


def main(argv: Sequence[str]) -> int:
    """Run the node until it is stopped, and return the exit status."""
    parser = _parser()
    arguments = parser.parse_args(argv)
    if not 0 < arguments.port < 65_535:
        parser.error("--port must be between 1 and 65534")
    prefixes = (ENVIRONMENT_PREFIX, *misspelled_variables(os.environ))
    if ignored := sorted(name for name in os.environ if name.startswith(prefixes)):
        sys.stderr.write(f"Ignoring {', '.join(ignored)}: use --port and --log-level\n")
    settings = dev_settings(arguments.port, LogLevel(arguments.log_level))
    return uvloop.run(run(StartOptions(settings=settings, load=lambda: settings, on_start=enable)))
