"""The cluster on which random `shardctl` commands are tested: three TLS nodes, three executors.

An *operator session* is a random sequence of `shardctl` commands, which test_sessions.py runs to
check the effect of each. The executors all serve `SERVED_NAMESPACE`.

The nodes use the files that the `init` command writes. `read_facts` returns everything that
operators can set, as a dict from a `Fact` to its value, so that a session can compare the state
before and after a command. `model.py` lists the facts.
"""

import asyncio
import contextlib
import ssl
import time
from collections import defaultdict
from pathlib import Path

from coordinator.command import init
from coordinator.config.settings import load_settings
from coordinator.core.model.shard import Fate
from shard_coordinator import Operator
from shard_coordinator.errors import IncarnationClosed
from tests.api.nodes import running_nodes
from tests.claim_window import close_claim_window
from tests.client.callback_log import CallbackLog
from tests.client.cli_run import run_shardctl
from tests.client.sessions.model import (
    KEYS,
    NAMESPACES,
    NO_NAMESPACE,
    POLICY_VALUES,
    SERVED_NAMESPACE,
    ZONE_BY_EXECUTOR,
    Fact,
    Pin,
    Plan,
    SavedFile,
)
from tests.ports import free_port, free_port_pair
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


def facts_of(name, namespace):
    """Return the facts of one namespace, from its replicated state."""
    info, facts = namespace.info, {}
    for field in POLICY_VALUES:
        facts[Fact(name, "policy", field)] = getattr(info.policy, field)
    for pool in info.policy.pools:
        (zone,) = pool.zones
        facts[Fact(name, "pool", pool.name)] = zone
    if info.pause:
        facts[Fact(name, "pause", "balancer")] = hours_left(info.pause.until_ms)
    # A restore from a backup has begun but not finished, which keeps the claim window open.
    if info.is_restoring:
        facts[Fact(name, "restore", "unfinished")] = True
    for subject, actions in (("drain", namespace.drains), ("cordon", namespace.cordons)):
        for (kind, target), action in actions.items():
            facts[Fact(name, subject, f"{kind}/{target}")] = hours_left(action.until_ms)
    for key, shard in namespace.shards.items():
        facts[Fact(name, "shard", key)] = True
        if shard.fate is Fate.PARKED:
            facts[Fact(name, "park", key)] = True
        if shard.pin:
            facts[Fact(name, "pin", key)] = Pin(shard.pin, hours_left(shard.pin_until_ms))
    return {fact: value for fact, value in facts.items() if value is not None}


def write_node_files(api_ports):
    """Run `init`. Each node's Raft port is the one after its API port."""
    hosts = [f"127.0.0.1:{port}" for port in api_ports]
    # `init` gives all nodes the same folders, but here they share one machine.
    assert init.main([*hosts, "--config-dir", "/FOLDER", "--data-dir", "/FOLDER/journal"]) == 0
    for file in Path.cwd().glob("cluster/*/node.toml"):
        file.write_text(file.read_text().replace("/FOLDER", str(file.parent)))


def load_node_settings(name):
    return load_settings(Path(f"cluster/{name}/node.toml"), environ={})


class SessionCluster:
    """Runs in the current directory, which also holds the operator's files."""

    def __init__(self):
        self.callbacks, self.executors, self.nodes = CallbackLog(), {}, []
        # By file name, what each backup or export that the session has written should contain.
        self.saved_files: dict[str, SavedFile] = {}
        # By namespace, the plan for undoing each operator action so far.
        self.undo_plans: dict[str, list[Plan]] = defaultdict(list)

        api_ports = {name: free_port_pair() for name in ("n1", "n2", "n3")}
        write_node_files(api_ports.values())
        self.endpoints = [f"https://127.0.0.1:{port}" for port in api_ports.values()]
        self.raft_addresses = {name: f"127.0.0.1:{port + 1}" for name, port in api_ports.items()}
        # Commands may add a member n4, which never starts, or give a member an unused address.
        self.unused_addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        self.raft_addresses["n4"] = self.unused_addresses[0]

    @contextlib.asynccontextmanager
    async def running(self):
        """Start the nodes, create both namespaces, start the executors and declare the shards."""
        tls = ssl.create_default_context(cafile="cluster/clients/api-ca.pem")
        async with contextlib.AsyncExitStack() as stack:
            settings = map(load_node_settings, ("n1", "n2", "n3"))
            self.nodes += await stack.enter_async_context(running_nodes(*settings))
            await until(lambda: self.leader)
            token = "cluster/clients/operator.token"
            async with Operator(self.endpoints, tls=tls, token_file=token) as operator:
                for name in NAMESPACES:
                    await operator.create_namespace(name, policy=POLICY)
                    await close_claim_window(self.nodes, name)
                for name in ZONE_BY_EXECUTOR:
                    task = asyncio.create_task(self._supervise(name, tls))
                    stack.push_async_callback(asyncio.wait, [task])
                    stack.callback(task.cancel)
                await self.wait_until_settled()
                for name in NAMESPACES:
                    await operator.declare_shards(name, KEYS)
            await self.wait_until_settled()
            yield self

    async def _supervise(self, name, tls):
        """Run an executor, and start it again after an eviction."""
        options = {
            "zone": ZONE_BY_EXECUTOR[name],
            "leave_timeout_s": 0.05,
            "lock_dir": ".",
            "tls": tls,
        }
        while True:
            executor = self.executors[name] = self.callbacks.new_executor(
                self.endpoints,
                SERVED_NAMESPACE,
                name,
                token_file="cluster/clients/executor.token",
                **options,
            )
            with contextlib.suppress(IncarnationClosed):
                async with executor:
                    await asyncio.Future()

    async def shardctl(self, line):
        """Run a `shardctl` command line as an operator."""
        access = "--ca-file cluster/clients/api-ca.pem --token-file cluster/clients/operator.token"
        line = f"--endpoints {','.join(self.endpoints)} --request-timeout 30 {access} {line}"
        return await asyncio.to_thread(run_shardctl, *line.split())

    @property
    def leader(self):
        """The leading node, or None."""
        return next((node for node in self.nodes if node.leader.is_leading), None)

    @property
    def state(self):
        return self.leader.store.state

    def members(self):
        """Return the Raft address of each member, as the leader knows them."""
        own = self.leader.settings.node
        peers = {peer.name: peer.address for peer in self.leader.consensus.status().peers}
        return peers | {own.name: own.peers[own.name]}

    def read_facts(self):
        facts = {Fact(NO_NAMESPACE, "member", name): raft for name, raft in self.members().items()}
        for name, namespace in self.state.namespaces.items():
            facts |= facts_of(name, namespace)
        return facts

    def action_event_ids(self):
        """Return the IDs of the events that record an operator's action."""
        ids = set()
        for namespace in self.state.namespaces.values():
            ids |= {event.id for event in namespace.events if event.by}  # `by` is the operator
        return ids

    def keys_by_executor(self):
        return {name: set(executor.running()) for name, executor in self.executors.items()}

    def epochs(self):
        """Return the epoch of every running shard."""
        return [
            epoch for executor in self.executors.values() for epoch in executor.running().values()
        ]

    def incarnations(self):
        records = self.state.namespaces[SERVED_NAMESPACE].executors
        return {name: record.incarnation for name, record in records.items()}

    async def wait_until_settled(self):
        """Wait until the leader has nothing left to do and the executors run what they own."""

        async def tidy_up_and_check():
            if self.leader is None or await self._stop_a_removed_node():
                return False
            info = self.state.namespaces[SERVED_NAMESPACE].info
            if info.window is not None and not info.is_restoring:
                # The claim window would otherwise stay open for a whole lease.
                await close_claim_window(self.nodes, SERVED_NAMESPACE)
                return False
            return self._is_settled()

        await until(tidy_up_and_check)

    async def _stop_a_removed_node(self):
        """Return whether there was a running node that is no longer a member."""
        members = self.members()
        for node in self.nodes:
            if node.settings.node.name not in members:
                await until(node.fatal.done)  # it notices its removal
                self.nodes.remove(node)
                self.endpoints.remove(node.settings.api_url)
                await node.stop()
                return True
        return False

    def _is_settled(self):
        served = self.state.namespaces[SERVED_NAMESPACE]
        applied_indexes = {node.consensus.status().applied_index for node in self.nodes}
        # Do not count an evicted executor, or one that waits for its previous incarnation to end.
        current_incarnations = sum(
            not (record.evicted or record.predecessor) for record in served.executors.values()
        )
        owned_keys = {name: set(served.owned(name)) for name in ZONE_BY_EXECUTOR}
        leader_loop = self.leader.leader
        controller = leader_loop.current()
        # `now` matters only if this call has to create the soft state.
        soft_state = controller.soft_state(served, now=0)
        return (
            len(applied_indexes) == 1  # all nodes have applied the same entries
            and soft_state.idle_revision == served.revision  # the controller found nothing to do
            and not served.in_flight  # no handoff is in progress
            and current_incarnations == len(ZONE_BY_EXECUTOR)
            and self.keys_by_executor() == owned_keys
        )
