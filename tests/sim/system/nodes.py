"""Runs the real `Node` on the machines, networks and disks of the system simulation.

A `NodeHost` starts, stops and kills the processes of one node, and defines which state survives a
restart. A node that starts empty does not vote until it has caught up and is *admitted*. A *patch*
is one of the changes that this project applies to its Raft library.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from coordinator.api.app import APP_CONTEXT
from coordinator.api.server.acceptor import Acceptor
from coordinator.config.settings import Settings, parse_settings
from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.base import MemberContext, MemberOptions, RaftPatch
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.peers_setting import REMOVED
from coordinator.node import Node, StartError
from tests.sim.disk import SimDisk
from tests.sim.system.loop import Machine, Process
from tests.sim.system.network import SimNetwork
from tests.sim.world import World

API_PORT = 7070
RAFT_PORT = 7071
TICK_S = 0.05
"""The interval of Raft's ticks. It is as long as the timeouts allow, to make runs faster."""
RESTART_DELAY_S = 0.3
"""Restart delay after a power cut."""


class NodeClock:
    """A node's clock. Each read advances time slightly, so that loops polling it terminate."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def monotonic(self) -> float:
        self._machine.world.read_clock()
        return self._machine.monotonic()

    def wall_ms(self) -> int:
        return self._machine.wall_ms()


class SimPort(Acceptor):
    """A listening port on a simulated machine."""

    _server: asyncio.AbstractServer | None = None

    async def open(self, host: str, port: int, received_bytes: int | None = None) -> None:
        del received_bytes  # simulated receive buffers are unbounded
        loop: Any = asyncio.get_running_loop()
        self._server = loop.listen(
            host, port, lambda end: self._on_accept(end, end.get_extra_info("peername"))
        )

    def close(self) -> None:
        if self._server is not None:
            self._server.close()


class SmallMessages(RaftPatch):
    """Shrinks append batches and snapshot chunks.

    Batches are limited by count. PySyncObj would split an entry that exceeds a limit in bytes,
    which never happens in production.
    """

    def __init__(self, batch_entries: int, chunk_bytes: int) -> None:
        self._batch_entries = batch_entries
        self._chunk_bytes = chunk_bytes

    def prepare(self, options: MemberOptions) -> None:
        options.snapshots.chunk_bytes = self._chunk_bytes

    def attach(self, raft: MemberContext) -> None:
        super().attach(raft)
        raft.engine.append_entries_max = self._batch_entries


def build_consensus_class(
    disk: SimDisk | None, compaction_entries: int, batch_entries: int, chunk_bytes: int
) -> type[ConsensusNode]:
    """Build the production consensus class on a simulated disk.

    The sizes of logs, append batches and snapshot chunks can be small, so that a short run has
    many.
    """
    # A node builds each patch by calling it without arguments.
    durable_patch: Any = partial(DurableLog, disk)
    sizes_patch: Any = partial(SmallMessages, batch_entries, chunk_bytes)
    production_patches = [
        durable_patch if disk and patch is DurableLog else patch for patch in PATCHES
    ]

    class OnSimDisk(ConsensusNode):
        patches = (*production_patches, sizes_patch)

        def __init__(
            self,
            config: ConsensusConfig,
            machine: Any,
            *,
            rng: random.Random,
            monotonic: Callable[[], float],
        ) -> None:
            relaxed = replace(
                config,
                compaction_min_entries=compaction_entries,
                tick_interval_s=TICK_S,
            )
            super().__init__(relaxed, machine, rng=rng, monotonic=monotonic)

    return OnSimDisk


class NodeHost:
    """A cluster member: its machine, its disk and its current process.

    `build_node_class` takes the node's disk. `fail` reports a broken invariant, a *violation*.
    """

    def __init__(
        self,
        world: World,
        network: SimNetwork,
        machine: Machine,
        settings: Settings,
        *,
        seed: str,
        disk: SimDisk | None,
        build_node_class: Callable[[SimDisk | None], type[Node]],
        fail: Callable[[str], None],
    ) -> None:
        self.world = world
        self.machine = machine
        self.name = machine.name
        self.disk = disk
        self.node: Node | None = None
        self.process: Process | None = None
        self.has_broken_disk = False
        """Whether a disk fault was injected, which excuses an exit of the process."""
        self.boot_count = 0
        self.is_member = True
        """False for a spare machine or a removed node, on which no process starts."""
        self.is_being_removed = False
        """Whether its removal from the cluster was requested, which also excuses an exit."""
        self.bootstrap = False
        """Whether the next process has `--bootstrap`, which lets an empty majority start."""
        self.started_processes: list[tuple[Process, Node]] = []
        """Every process started so far, with its node."""
        self.on_applied: Callable[[Node], None] = lambda _node: None
        """Called after each batch of entries that the node applies."""
        self._network = network
        self.settings = settings
        self._seed = seed
        self._build_node_class = build_node_class
        self._fail = fail
        self.is_leaving = False
        """Whether a graceful stop was requested."""

    @property
    def is_up(self) -> bool:
        """Whether the process exists, even if paused."""
        return self.process is not None

    @property
    def is_admitted(self) -> bool:
        """Whether the node is up and takes part in elections."""
        return self.node is not None and not self.node.consensus._raft.is_quarantined

    @property
    def has_state(self) -> bool:
        """Whether it is admitted and knows of an election, possibly as the only node that does."""
        return self.is_admitted and self.node is not None and self.node.consensus.status().term > 0

    def boot(self) -> None:
        """Start a new process, with the node's disk if it has one."""
        if self.process is not None or not self.is_member:
            return
        if self.disk is not None:
            self.disk.fault = None
        self.has_broken_disk = False
        self.is_leaving = False
        self.boot_count += 1
        self.process = process = Process(
            self.machine, f"{self.name}.{self.boot_count}", self._network
        )
        process.on_power_cut = self._lose_power
        process.on_error = lambda message: self._fail(f"{process.name}: {message}")
        process.on_exit.append(self._on_exit)
        process.receive(lambda: process.start_task(self._run_until_exit(process), "main"))

    async def _run_until_exit(self, process: Process) -> None:
        """Run the node. An exit is a violation unless its disk broke or it was removed."""
        try:
            message = await self._run_node(process)
        except StartError as error:
            message = str(error)
        if not self.has_broken_disk and not (self.is_being_removed and REMOVED in message):
            self._fail(f"{process.name} exits: {message}")
        self._lose_power()

    async def _run_node(self, process: Process) -> str:
        """Start the node, and return the message of the fatal error that ends it."""
        node = self._build_node_class(self.disk)(
            self.settings,
            bootstrap=self.bootstrap,
            clock=NodeClock(self.machine),
            rng=random.Random(f"{self._seed} {process.name}"),
        )
        self.node = node
        node.store.on_change(lambda: self.on_applied(node))
        self.bootstrap = False
        self.started_processes.append((process, node))
        await node.start()
        assert node.fatal is not None  # a future for the fatal error
        return await node.fatal

    def _on_exit(self) -> None:
        self.process = self.node = None

    def kill(self) -> None:
        """Kill the process and discard its in-memory state."""
        if self.process is not None:
            self.process.kill()

    def _lose_power(self) -> None:
        self.kill()
        self.world.call_after(RESTART_DELAY_S, self.boot)

    def stop(self) -> None:
        """Stop gracefully, as in a deploy: transfer leadership and close connections."""
        process, node = self.process, self.node
        if process is None or node is None or self.is_leaving:
            return
        self.is_leaving = True

        async def leave() -> None:
            await node.transfer_leadership()
            await node.stop()
            process.kill()

        process.receive(lambda: process.start_task(leave(), "leave"))

    def pause(self) -> None:
        """Pause the process."""
        if self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        """Resume the process."""
        if self.process is not None:
            self.process.resume()

    def clean_up(self) -> None:
        """Close the sockets that are still open after a run."""
        for process, node in self.started_processes:
            process.loop.close_all([node.app[APP_CONTEXT].forwarder.close()])

    def submit(self, action: Callable[[Node], Any]) -> None:
        """Run an action on the node, if it is running."""
        node, process = self.node, self.process
        if node is not None and process is not None and node.fatal is not None:  # set by `start`
            process.receive(lambda: action(node))


def build_node_settings(
    names: Sequence[str], addresses: Sequence[str], namespaces: str
) -> list[Settings]:
    """The settings of each member. `namespaces` is the TOML text that declares the namespaces."""
    peers = ", ".join(
        f'{name} = "{address}:{RAFT_PORT}"' for name, address in zip(names, addresses, strict=True)
    )
    return [
        parse_settings(
            f"""
            storage.dir = ""
            [node]
            name = "{name}"
            peers = {{ {peers} }}
            [api]
            bind = "{address}:{API_PORT}"
            {namespaces}
            """,
            environ={},
        )
        for name, address in zip(names, addresses, strict=True)
    ]


def start_leadership_transfer(node: Node, target: str) -> None:
    """Transfer leadership, if this node leads and a successor is available."""

    async def transfer() -> None:
        try:
            await node.consensus.transfer_leadership(target)
        except Exception:  # noqa: BLE001 - not the leader, or no follower has caught up
            return

    asyncio.get_running_loop().create_task(transfer())
