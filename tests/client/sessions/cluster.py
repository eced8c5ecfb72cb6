"""The cluster for random operator sessions: three real nodes with TLS, and three executors.

The nodes use the files that the `init` command writes. `facts()` returns everything that operators
can set, as a dict from `(namespace, subject, name)` to a value, so that `session.py` can compare
the state before and after a command.

A key of `facts()` is, for example, `("jobs", "pin", "a")`. Members of the cluster have the
namespace "". The executors e1 to e3 belong to the namespace `SERVED`.

In the replicated state, `info.pause` is a pause of the balancer, `info.window` the open claim
window, and `info.is_restoring` marks a restore that has not finished. An event's `by` names the
operator who caused it.
"""

import asyncio
import contextlib
import ssl
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import ClassVar

from coordinator.command import init
from coordinator.config.settings import load_settings
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Fate
from shard_coordinator import Operator
from shard_coordinator.errors import IncarnationClosed
from tests.api.nodes import running_nodes
from tests.claim_window import close_claim_window
from tests.client.callback_log import CallbackLog
from tests.client.cli_run import run_shardctl
from tests.client.sessions.commands import KEYS, NAMESPACES, POLICY_VALUES, SERVED, ZONES
from tests.ports import free_ports
from tests.waiting import until

# No lease ends during a session, so only a command can stop a shard.
POLICY = {
    "lease_ttl_s": 120,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0,
    "balancer": {"mode": "off"},
}


def hours_left(until_ms):
    """Return the time until an expiry in whole hours, which stays constant during a session."""
    return "never" if until_ms is None else round((until_ms / 1000 - time.time()) / 3600)


def facts_of(namespace):
    """Yield the subject, name and value of everything that operators set in a namespace.

    A value of None means that the fact is absent.
    """
    info = namespace.info
    yield from (("policy", name, getattr(info.policy, name)) for name in POLICY_VALUES)
    yield from (("pool", pool.name, *pool.zones) for pool in info.policy.pools)
    yield "pause", "balancer", info.pause and hours_left(info.pause.until_ms)
    yield "restore", "unfinished", info.is_restoring or None
    for subject, actions in (("drain", namespace.drains), ("cordon", namespace.cordons)):
        for (kind, name), action in actions.items():
            yield subject, f"{kind}/{name}", hours_left(action.until_ms)
    for key, shard in namespace.shards.items():
        yield "shard", key, True
        yield "park", key, shard.fate is Fate.PARKED or None
        yield "pin", key, shard.pin and (shard.pin, hours_left(shard.pin_until_ms))


class SessionCluster:
    """Runs in the current directory, which also holds the operator's files."""

    DEFAULTS: ClassVar = {name: getattr(Policy(), name) for name in POLICY_VALUES}

    def __init__(self):
        self.callbacks, self.executors, self.nodes = CallbackLog(), {}, []
        self.files = {}
        """By name, the exported namespace (None for a backup) and the facts when it was saved."""
        self.inverses = defaultdict(dict)
        """By namespace and event ID, the `Plan.effect` and `Plan.moves` of undoing that event."""
        # Three API addresses, the Raft addresses of n1 to n3, and two that nothing listens on. n4,
        # which never starts, has the first of those two.
        addresses = [f"127.0.0.1:{port}" for port in free_ports(8)]
        self.endpoints = [f"https://{address}" for address in addresses[:3]]
        self.raft = dict(zip(("n1", "n2", "n3", "n4"), addresses[3:], strict=False))
        self.free_addresses = addresses[6:]
        self._write_node_files(addresses)

    @staticmethod
    def _write_node_files(addresses):
        """Run `init`, and give n1 to n3 the API `addresses[:3]` and the Raft `addresses[3:6]`."""
        # `init` gets placeholder ports and folders, which are then replaced in its files. The Raft
        # port is the API port plus one.
        hosts = [f"127.0.0.1:{port}" for port in (7070, 7080, 7090)]
        assert init.main([*hosts, "--config-dir", "/N", "--data-dir", "/N/journal"]) == 0
        for number in range(3):
            file = Path(f"cluster/n{number + 1}/node.toml").absolute()
            text = file.read_text().replace('"/N/', f'"{file.parent}/')
            for index, host in enumerate(hosts):
                raft_placeholder = f"{host[:-1]}1"  # port 7070 becomes 7071
                text = text.replace(f'{host}"', f'{addresses[index]}"')
                text = text.replace(f'{raft_placeholder}"', f'{addresses[3 + index]}"')
            file.write_text(text)

    @staticmethod
    def settings_loader(node):
        return partial(load_settings, Path(f"cluster/{node}/node.toml"), {})

    @contextlib.asynccontextmanager
    async def running(self):
        """Start the nodes, create both namespaces, start the executors and declare the shards."""
        tls = ssl.create_default_context(cafile="cluster/clients/api-ca.pem")
        async with contextlib.AsyncExitStack() as stack:
            settings = (self.settings_loader(name)() for name in ("n1", "n2", "n3"))
            self.nodes += await stack.enter_async_context(running_nodes(*settings))
            await until(lambda: self.leader)
            token = "cluster/clients/operator.token"
            async with Operator(self.endpoints, tls=tls, token_file=token) as operator:
                for name in NAMESPACES:
                    await operator.create_namespace(name, policy=POLICY)
                    await close_claim_window(self.nodes, name)
                for name in ZONES:
                    task = asyncio.create_task(self._supervise(name, tls))
                    stack.push_async_callback(asyncio.wait, [task])
                    stack.callback(task.cancel)
                await self.settle()
                for name in NAMESPACES:
                    await operator.declare_shards(name, KEYS)
            await self.settle()
            yield self

    async def _supervise(self, name, tls):
        """Run an executor, and start it again after an eviction."""
        options = {"zone": ZONES[name], "leave_timeout_s": 0.05, "lock_dir": ".", "tls": tls}
        while True:
            executor = self.executors[name] = self.callbacks.new_executor(
                self.endpoints, SERVED, name, token_file="cluster/clients/executor.token", **options
            )
            with contextlib.suppress(IncarnationClosed):
                async with executor:
                    await asyncio.Future()

    async def shardctl(self, line, role="operator"):
        """Run a `shardctl` command line with the token of `role`."""
        access = f"--ca-file cluster/clients/api-ca.pem --token-file cluster/clients/{role}.token"
        line = f"--endpoints {','.join(self.endpoints)} --request-timeout 30 {access} {line}"
        return await asyncio.to_thread(run_shardctl, *line.split())

    @staticmethod
    def write(file, text):
        Path(file).write_text(text)

    @property
    def leader(self):
        return next((node for node in self.nodes if node.leader.is_leading), None)

    @property
    def state(self):
        return self.leader.store.state

    def facts(self):
        """Return the members' Raft addresses and the facts of every namespace."""
        settings = self.leader.settings.node
        members = {peer.name: peer.address for peer in self.leader.consensus.status().peers}
        members[settings.name] = settings.peers[settings.name]
        return {("", "member", name): address for name, address in members.items()} | {
            (name, subject, item): value
            for name, namespace in self.state.namespaces.items()
            for subject, item, value in facts_of(namespace)
            if value is not None
        }

    def action_event_ids(self):
        """Return the IDs of the events that record an operator's action."""
        return {
            e.id for namespace in self.state.namespaces.values() for e in namespace.events if e.by
        }

    def placement(self):
        """Return the keys that each executor runs."""
        return {name: set(member.running()) for name, member in self.executors.items()}

    def epochs(self):
        """Return the epoch of every running shard."""
        return [
            epoch for executor in self.executors.values() for epoch in executor.running().values()
        ]

    def incarnations(self):
        return {name: e.incarnation for name, e in self.state.namespaces[SERVED].executors.items()}

    async def settle(self):
        """Wait until the leader has nothing left to do and the executors run what they own."""
        await until(self._is_settled)

    async def _is_settled(self):
        """Whether the cluster is at rest.

        If it is not, this also helps it along: it stops a removed node, or closes a claim window
        that would otherwise stay open for a whole lease.
        """
        if self.leader is None:
            return False
        members = {name for _, subject, name in self.facts() if subject == "member"}
        for node in [node for node in self.nodes if node.settings.node.name not in members]:
            await until(node.fatal.done)  # a removed node exits
            self.nodes.remove(node)
            self.endpoints.remove(node.settings.api_url)
            await node.stop()
            return False
        served = self.state.namespaces[SERVED]
        if served.info.window is not None and not served.info.is_restoring:
            await close_claim_window(self.nodes, SERVED)
            return False
        applied_indexes = {node.consensus.status().applied_index for node in self.nodes}
        # Do not count an evicted executor, or one that waits for its previous incarnation to end.
        current_incarnations = sum(
            not (record.evicted or record.predecessor) for record in served.executors.values()
        )
        return (
            # All nodes have applied the same entries.
            len(applied_indexes) == 1
            # The controller found nothing to do at the current revision.
            and self.leader.leader.current().soft_state(served, 0).idle_revision == served.revision
            # No handoff is in progress.
            and not served.in_flight
            # All three executors have joined, and run exactly what they own.
            and current_incarnations == len(ZONES)
            and self.placement() == {name: set(served.owned(name)) for name in ZONES}
        )
