"""Lets only one of a user's default `local://` nodes have executors in a namespace.

Two services with private temporary folders cannot see each other's files. On Linux they still share
the names of abstract sockets, so a node claims a namespace by binding such a name.

A node that lost such a name while it was down evicts its executors, so both nodes can act for at
most one lease.
"""

import contextlib
import errno
import logging
import os
import socket
import struct
from pathlib import Path
from typing import Final

from coordinator.api.dispatch.context import AppContext
from coordinator.api.http.problems import ApiError
from coordinator.consensus import ConsensusError
from coordinator.core.commands import EvictExecutor
from shard_coordinator.network.local.local_folder import FOLDER_VARIABLE
from shard_coordinator.network.local.local_marks import digest

log = logging.getLogger("coordinator.local")

_JOIN_S: Final = 5.0  # how long a claim waits for the executor that asked for it
_EVICTED: Final = "another local:// node serves this namespace"
_CREDENTIALS: Final = struct.Struct("iII")  # process, user and group


class NamespaceClaims:
    """The claims of one node. Each lasts while its namespace has executors."""

    def __init__(self, app: AppContext, folder: Path) -> None:
        self._store, self._clock, self._folder = app.store, app.clock, folder
        self._sockets: dict[str, socket.socket] = {}
        self._joining_until: dict[str, float] = {}

    def require(self, namespace: str, *, is_joining: bool) -> None:
        """Claim a namespace for an executor. Raises ApiError if another node has it."""
        if conflict := self._claim(namespace):
            if is_joining:
                raise ApiError("forbidden", conflict)
            raise ApiError("incarnation_closed", conflict, cause="evicted")  # it would only retry
        self._joining_until[namespace] = self._clock.monotonic() + _JOIN_S

    async def update(self) -> None:
        """Release unused claims, and claim the namespaces of executors from the journal."""
        now, namespaces = self._clock.monotonic(), self._store.state.namespaces
        used = {name for name, namespace in namespaces.items() if namespace.executors}
        self._joining_until = {
            name: end for name, end in self._joining_until.items() if now < end and name not in used
        }
        for name in self._sockets.keys() - used - self._joining_until.keys():
            self._sockets.pop(name).close()
        for listening in self._sockets.values():
            with contextlib.suppress(OSError):
                listening.accept()[0].close()  # a full backlog would hide who holds the name
        for name in used:
            if conflict := self._claim(name):
                await self._evict(name, conflict)

    async def _evict(self, name: str, conflict: str) -> None:
        """Another node took the namespace while this one was down."""
        log.error("second_local_node error=%s", conflict)
        namespace, at_ms = self._store.state.namespaces.get(name), self._clock.wall_ms()
        for executor in list(namespace.executors if namespace else ()):
            with contextlib.suppress(ConsensusError):
                await self._store.execute(
                    EvictExecutor(namespace=name, executor=executor, reason=_EVICTED, at_ms=at_ms)
                )

    def _claim(self, namespace: str) -> str:
        """Return why this node must not serve the namespace, or "" if it may."""
        if namespace in self._sockets:
            return ""
        address = f"\0shard-coordinator-namespace-{digest(f'{os.geteuid()} {namespace}')}"
        with socket.socket(socket.AF_UNIX) as claim:
            claim.setblocking(False)
            try:
                claim.bind(address)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                claim.listen()
                self._sockets[namespace] = claim.dup()
                return ""
            process = _process_of_this_user(claim, address)
        if process is None:  # anyone can bind the name, and must not stop the service with it
            log.warning("namespace_claim_unavailable namespace=%s", namespace)
            return ""
        return (
            f"another local:// node of this user (process {process}) serves {namespace!r}, and its"
            f" folder is not {self._folder} as this process sees it. Each would own every key. Set"
            f" {FOLDER_VARIABLE} to one folder that all processes of the service share, or to a"
            " different one for each service"
        )


def _process_of_this_user(probe: socket.socket, address: str) -> int | None:
    if probe.connect_ex(address):
        return None
    credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process, user, _ = _CREDENTIALS.unpack(credentials)
    return int(process) if user == os.geteuid() else None
