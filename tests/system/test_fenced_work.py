"""An executor that is paused or partitioned mid-write cannot interfere with its successor.

Two worker processes, "one" and "two", are executors whose shards write continuously to a shared
store. The store refuses a write with an outdated epoch, and `store.violations()` lists accepted
writes that broke that rule. Each worker logs events such as "start KEY", "stop KEY", "lease lost"
and "fenced KEY", which means that a write was refused.
"""

import asyncio
import contextlib
import signal
import sys
import time

import msgspec
import pytest

from shard_coordinator import Operator
from tests.fencing_store import FencingStore
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.namespaces import NamespacedNodes, Network, unavailable_reason
from tests.system.worker import WorkerSettings
from tests.waiting import until

NAMESPACE = "work"
LEASE_S = 1.5
POLICY = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.3,
    "initial_hold_s": 1.0,  # both are up before anything is placed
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

    async def start(self, name, within=()):
        task = WorkerSettings(
            name=name,
            urls=self.nodes.urls,
            namespace=NAMESPACE,
            store=str(self.folder / "store.db"),
            events_file=str(self.folder / f"{name}.events"),
        )
        argv = [sys.executable, "-m", "tests.system.worker", msgspec.json.encode(task).decode()]
        await self.processes.start(name, [*within, *argv])

    def events(self, name):
        """Return a worker's recorded events as (time, event)."""
        lines = (self.folder / f"{name}.events").read_text().splitlines()
        return [(float(at), event) for at, _, event in (line.partition(" ") for line in lines)]

    def shards_of(self, name):
        """Return the shards whose latest write came from this worker."""
        last = {write.shard: write.writer for write in self.store.accepted_writes()}
        return sorted(key for key, writer in last.items() if writer == name)


@contextlib.asynccontextmanager
async def running_workers(folder, processes, nodes, **within):
    """Run two workers that share the shards. `within` has each one's command prefix, if any."""
    workers = Workers(folder, processes, nodes)
    try:
        await nodes.start_all()
        await workers.operator.create_namespace(NAMESPACE, kind="open", policy=POLICY)
        await workers.operator.declare_shards(NAMESPACE, KEYS)
        for name in ("one", "two"):
            await workers.start(name, within.get(name, ()))
        await until(
            lambda: (
                workers.shards_of("one")
                and sorted(workers.shards_of("one") + workers.shards_of("two")) == KEYS
            ),
            TIMEOUT_S,
        )
        yield workers
    finally:
        await workers.operator.close()
        await nodes.close_connections()


async def test_executor_paused_for_three_leases_loses_its_lease_and_is_fenced(
    tmp_path,
):
    async with (
        Processes(tmp_path) as processes,
        running_workers(tmp_path, processes, Nodes(tmp_path, processes)) as workers,
    ):
        lost = workers.shards_of("one")
        processes.send_signal("one", signal.SIGSTOP)
        stopped_at = time.monotonic()
        events_before = len(workers.events("one"))
        await until(lambda: workers.shards_of("two") == KEYS, TIMEOUT_S)
        await asyncio.sleep(max(0.0, stopped_at + 3 * LEASE_S - time.monotonic()))
        writes_before = len(workers.store.writes())
        processes.send_signal("one", signal.SIGCONT)
        await until(
            lambda: {f"stop {key}" for key in lost} <= set(events_since(workers, events_before)),
            within_s=5.0,
        )
        callbacks = [
            event
            for event in events_since(workers, events_before)
            if not event.startswith("fenced")
        ]
        # On resuming, the worker learns that its lease is gone before any shard callback runs.
        assert callbacks[0] == "lease lost" or callbacks[:2] == ["lease suspended", "lease lost"]
        await asyncio.sleep(0.5)
        # Writes in progress at the pause arrive late and are rejected.
        late = [write for write in workers.store.writes()[writes_before:] if write.writer == "one"]
        assert sorted(write.shard for write in late) == lost
        assert all(write.is_refused for write in late)
        assert workers.store.violations() == []
        assert workers.shards_of("two") == KEYS


def events_since(workers, events_before):
    """Return the events of worker "one" after its first `events_before`."""
    return [event for _, event in workers.events("one")[events_before:]]


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.skipif(unavailable_reason() is not None, reason=unavailable_reason() or "")
async def test_partitioned_executor_stops_before_its_successor_starts(tmp_path):
    async with Processes(tmp_path) as processes:
        # Each process gets a Linux network namespace, so that `cut` can drop its packets.
        network = Network(processes, ("n1", "n2", "n3", "one", "two"))
        await network.open()
        try:
            nodes = NamespacedNodes(tmp_path, processes, network, names=("n1", "n2", "n3"))
            within = {name: network.within(name) for name in ("one", "two")}
            async with running_workers(tmp_path, processes, nodes, **within) as workers:
                lost = workers.shards_of("one")
                network.cut("one", "n1", "n2", "n3")
                events_before = len(workers.events("one"))
                await until(lambda: workers.shards_of("two") == KEYS, TIMEOUT_S)
                started_at = {event: at for at, event in workers.events("two")}
                ended_at = {event: at for at, event in workers.events("one")[events_before:]}
                for key in lost:
                    assert ended_at[f"stop {key}"] < started_at[f"start {key}"]
                # The worker could still write, so no rejections means that it stopped itself.
                assert workers.store.refused_writes() == []
                network.heal()
                await asyncio.sleep(2.0)
                assert workers.store.refused_writes() == []
                assert workers.store.violations() == []
        finally:
            await network.close()
