"""An executor that is paused or partitioned mid-write cannot interfere with its successor.

Two worker processes, "one" and "two", are executors whose shards write continuously to a shared
store. The store refuses a write with an outdated epoch, and `store.violations()` lists accepted
writes that broke that rule. Each worker logs events such as "start KEY", "stop KEY", "lease lost"
and "fenced KEY", which means that a write was refused.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator

import pytest

from shard_coordinator import Operator
from tests.fencing_store import FencingStore
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.network import Network, NodesInNetwork, needs_network_namespaces
from tests.system.worker import WorkerSettings
from tests.waiting import until

NAMESPACE = "work"
LEASE_S = 1.5
POLICY = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.3,
    "initial_hold_s": 1.0,  # both workers join before any shard is placed
    "balancer": {"mode": "off"},
}
KEYS = [f"shard-{number}" for number in range(8)]
TIMEOUT_S = 20.0


class Workers:
    """Two workers, a store that both write to, and nodes."""

    def __init__(self, folder, processes, nodes):
        self.folder = folder
        self.processes = processes
        self.nodes = nodes
        self.store = FencingStore(folder / "store.db")
        self.operator = Operator(nodes.urls)

    async def start(self, name, command_prefix):
        settings = WorkerSettings(
            name=name,
            urls=self.nodes.urls,
            namespace=NAMESPACE,
            store=str(self.folder / "store.db"),
            events_file=str(self.folder / f"{name}.events"),
        )
        await self.processes.start(name, [*command_prefix, *settings.command()])

    def event_times(self, name, since=0.0):
        """Return the (event, time) pairs that a worker has logged after `since`, oldest first."""
        events = []
        for line in (self.folder / f"{name}.events").read_text().splitlines():
            logged_at, _, event = line.partition(" ")
            if float(logged_at) > since:
                events.append((event, float(logged_at)))
        return events

    def events(self, name, since):
        return [event for event, _ in self.event_times(name, since)]

    def shards_last_written_by(self, name):
        last = {write.shard: write.writer for write in self.store.accepted_writes()}
        return sorted(key for key, writer in last.items() if writer == name)


@contextlib.asynccontextmanager
async def running_workers(
    folder, processes, nodes, command_prefix=lambda _name: []
) -> AsyncIterator[Workers]:
    """Run two workers that share the shards. `command_prefix` wraps a worker's command."""
    workers = Workers(folder, processes, nodes)
    try:
        await nodes.start_all()
        await workers.operator.create_namespace(NAMESPACE, kind="open", policy=POLICY)
        await workers.operator.declare_shards(NAMESPACE, KEYS)
        for name in ("one", "two"):
            await workers.start(name, command_prefix(name))

        def all_shards_are_written():
            keys_of_one = workers.shards_last_written_by("one")
            keys_of_two = workers.shards_last_written_by("two")
            return keys_of_one and sorted(keys_of_one + keys_of_two) == KEYS

        await until(all_shards_are_written, TIMEOUT_S)
        yield workers
    finally:
        workers.store.close()
        await workers.operator.close()
        await nodes.close_connections()


async def test_executor_paused_for_three_leases_loses_its_lease_and_is_fenced(tmp_path):
    async with (
        Processes(tmp_path) as processes,
        running_workers(tmp_path, processes, Nodes(tmp_path, processes)) as workers,
    ):
        lost_keys = workers.shards_last_written_by("one")
        processes.send_signal("one", signal.SIGSTOP)
        paused_at = time.monotonic()
        await until(lambda: workers.shards_last_written_by("two") == KEYS, TIMEOUT_S)
        await asyncio.sleep(max(0.0, paused_at + 3 * LEASE_S - time.monotonic()))
        writes_before = len(workers.store.writes())
        resumed_at = time.monotonic()
        processes.send_signal("one", signal.SIGCONT)
        stops = {f"stop {key}" for key in lost_keys}
        await until(lambda: stops.issubset(workers.events("one", since=resumed_at)), within_s=5.0)
        callbacks = [
            event
            for event in workers.events("one", since=resumed_at)
            if not event.startswith("fenced")
        ]
        # On resuming, the worker learns that its lease is gone before any shard callback runs.
        # It may first report the lease as suspended, which means that renewals are late.
        assert callbacks[0] == "lease lost" or callbacks[:2] == ["lease suspended", "lease lost"]
        await asyncio.sleep(0.5)  # time for any further write to reach the store
        # Writes in progress at the pause arrive late and are rejected.
        late = [write for write in workers.store.writes()[writes_before:] if write.writer == "one"]
        assert sorted(write.shard for write in late) == lost_keys
        assert all(write.is_refused for write in late)
        assert workers.store.violations() == []
        assert workers.shards_last_written_by("two") == KEYS


@pytest.mark.slow
@needs_network_namespaces
async def test_partitioned_executor_stops_before_its_successor_starts(tmp_path):
    async with Processes(tmp_path) as processes:
        # Each process gets a Linux network namespace, so that `partition` can drop its packets.
        network = Network(processes, ("n1", "n2", "n3", "one", "two"))
        await network.open()
        try:
            nodes = NodesInNetwork(tmp_path, processes, network, names=("n1", "n2", "n3"))
            async with running_workers(
                tmp_path, processes, nodes, network.command_prefix
            ) as workers:
                lost_keys = workers.shards_last_written_by("one")
                network.partition("one", "n1", "n2", "n3")
                partitioned_at = time.monotonic()
                await until(lambda: workers.shards_last_written_by("two") == KEYS, TIMEOUT_S)
                times_on_two = dict(workers.event_times("two"))
                times_on_one = dict(workers.event_times("one", since=partitioned_at))
                for key in lost_keys:
                    assert times_on_one[f"stop {key}"] < times_on_two[f"start {key}"]
                # The worker could still write, so no rejections means that it stopped itself.
                assert workers.store.refused_writes() == []
                network.heal()
                await asyncio.sleep(2.0)  # the reconnected worker must not resume its old writes
                assert workers.store.refused_writes() == []
                assert workers.store.violations() == []
        finally:
            await network.close()
