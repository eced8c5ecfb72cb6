"""Asks every node for its status, because only a node itself knows some of its faults."""

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from shard_coordinator import errors
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import ATTEMPT_TIMEOUT_S, Connection
from shard_coordinator.network.discovery import OTHER_CLUSTER
from shard_coordinator.views import ClusterView, HoldView, NodeView

_ELECTION_S: Final = 3.0  # an election is not an outage, so wait this long for a leader
_RETRY_S: Final = 0.25
_LOOKUP_S: Final = 6.0  # the system's resolver repeats a lost query after 5 s
# Requests per member through a load balancer. A random one misses a node once in 20,000 checks.
_ROUNDS_PER_NODE: Final = 10


def describe_hold(hold: HoldView) -> str:
    """Return a hold and its remedy as one line."""
    return f"{hold.namespace}: {hold.message} {hold.remedy}"


def lost_namespace_warnings(views: Collection[ClusterView]) -> list[str]:
    """Name the missing namespaces that clients request from nodes without a journal."""
    lost = {name for view in views if view.storage == "memory" for name in view.missing_namespaces}
    if not lost:
        return []
    return [
        (
            f"clients use missing namespaces: {', '.join(sorted(lost))} (state in memory is lost"
            " when all nodes restart: run `shardctl namespace create` or restore a backup, and give"
            " storage.dir a folder)"
        )
    ]


async def read_holds(connection: Connection, timeout_s: float) -> list[HoldView]:
    """Return the holds, or none if a proxy lacks their route."""
    call = replace(calls.holds(), is_optional=True)
    try:
        return (await connection.send(call, timeout_s=timeout_s)).holds
    except errors.ShardCoordinatorError as error:
        if not proxies.was_not_forwarded(error):
            raise
    # The proxy may have lost all its routes for a moment, so wait until another route works.
    await connection.send(calls.cluster(), timeout_s=timeout_s)
    try:
        return (await connection.send(call, timeout_s=timeout_s)).holds
    except errors.ShardCoordinatorError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return []


class Survey:
    """The responses of a cluster's nodes."""

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = min(timeout_s, ATTEMPT_TIMEOUT_S)
        self._lookup_s = min(timeout_s, _LOOKUP_S)
        self.views: dict[str, ClusterView] = {}  # by node name
        self.failures: dict[str, errors.ShardCoordinatorError] = {}  # by URL

    @property
    def quorum_view(self) -> ClusterView | None:
        """The status from a healthy node that has a quorum, preferably the leader."""
        healthy = [
            view
            for view in self.views.values()
            if view.has_quorum and view.leader is not None and view.storage_fault is None
        ]
        return max(healthy, key=lambda view: (view.term, view.node == view.leader), default=None)

    async def run(self) -> None:
        """Ask all nodes, repeating briefly while none has a quorum."""
        now = asyncio.get_running_loop().time
        deadline = now() + min(self._timeout_s, _ELECTION_S)
        await self._ask_all()
        while self.quorum_view is None and self._may_recover() and now() + _RETRY_S < deadline:
            await asyncio.sleep(_RETRY_S)
            await self._ask_all()

    def node_warnings(self) -> list[str]:
        """Describe the faults that nodes report about themselves."""
        warnings = []
        for name, view in sorted(self.views.items()):
            if view.storage_fault is not None:
                warnings.append(f"{name} cannot write its journal: {view.storage_fault}")
            elif not view.has_quorum or view.leader is None:
                warnings.append(f"node {name} reports no quorum")
            warnings += [f"{name}: {fault}" for fault in (*view.config_faults, *view.warnings)]
        by_tokens: dict[str, list[str]] = {}
        for name, view in sorted(self.views.items()):
            if view.tokens_id is not None:
                by_tokens.setdefault(view.tokens_id, []).append(name)
        if len(by_tokens) > 1:
            groups = " versus ".join(", ".join(names) for names in by_tokens.values())
            warnings.append(f"the tokens files list different tokens: {groups}")
        endpoints = self._connection.endpoints
        warnings += [
            error.detail
            for url, error in sorted(self.failures.items())
            if error.reason == OTHER_CLUSTER and url in endpoints
        ]
        return warnings

    def node_notices(self) -> list[str]:
        """Describe what may become a fault."""
        views = sorted(self.views.items())
        return [f"{name}: {notice}" for name, view in views for notice in view.notices]

    def divergence(self) -> list[str]:
        """Describe the nodes whose states differ."""
        pairs = {
            tuple(sorted((name, peer.node)))
            for name, view in self.views.items()
            for peer in view.nodes
            if peer.has_same_state is False
        }
        return [f"{one} and {other} have different states" for one, other in sorted(pairs)] + [
            f"{name} is outvoted and out of service"
            for name, view in sorted(self.views.items())
            if view.is_outvoted
        ]

    def unanswered(self) -> list[NodeView]:
        """Return the members that have not responded. A node without a quorum may list old ones."""
        current = self.quorum_view
        views = self.views.values() if current is None else [current]
        members = {node.node: node for view in views for node in view.nodes}
        return [node for name, node in sorted(members.items()) if name not in self.views]

    def describe_silence(self, node: NodeView) -> str:
        """Say why a member gave no status."""
        cause = str(self.failures.get(node.api or "", "")).removeprefix(f"coordinator {node.api}: ")
        place = f" at {node.api}" if node.api else ""
        return f"no status from {node.node}{place}" + (f" ({cause})" if cause else "")

    def _may_recover(self) -> bool:
        return not any(
            isinstance(error, errors.Refused) and not proxies.is_proxy_error(error)
            for error in self.failures.values()
        )

    async def _ask_all(self) -> None:
        self.views, self.failures = {}, {}
        await self._ask(self._connection.endpoints)
        await self._ask(node.api for node in self.unanswered() if node.api)
        # An endpoint that no member advertises may be a load balancer.
        advertised = {node.api for view in self.views.values() for node in view.nodes}
        for _ in range(_ROUNDS_PER_NODE * len(advertised)):
            if not any(node.is_reachable for node in self.unanswered()):
                break
            await self._ask(url for url in self._connection.endpoints if url not in advertised)

    async def _ask(self, urls: Iterable[str]) -> None:
        await asyncio.gather(*(self._ask_one(url) for url in urls if url not in self.failures))

    async def _ask_one(self, url: str) -> None:
        try:
            view = await self._connection.send_to(
                url, calls.cluster(), timeout_s=self._timeout_s, lookup_s=self._lookup_s
            )
        except errors.ShardCoordinatorError as error:
            self.failures[url] = error
        else:
            self.views[view.node] = view
