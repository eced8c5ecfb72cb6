"""Real consensus nodes write, send and read a large snapshot in slices, while writes continue.

The leader takes a snapshot. A follower then restarts empty, so it can catch up only from a
snapshot.

A slice is one part of the snapshot, with at most `SLICE_RECORDS` shards. A state machine produces
the parts in `parts()`, and reads them in the generator `prepare()`, one per step. `Cluster` runs
three nodes in this process. A restarted node reports the role "follower" only once it has caught
up.
"""

import asyncio
import itertools
import random

import msgspec
import pytest

from coordinator.consensus import ConsensusNode
from coordinator.core.commands import Applied, Bootstrap
from coordinator.store.codec import SLICE_RECORDS
from coordinator.store.store import StateMachine
from tests.consensus.cluster import Cluster
from tests.core import command_builders as cmd
from tests.store.encoding import encode_entry
from tests.waiting import until

SLICES = 20
SHARDS = SLICES * SLICE_RECORDS


class RecordingMachine(StateMachine):
    """Notes in which order entries were applied and slices were written and read."""

    def __init__(self):
        super().__init__()
        self.steps = []
        self.shards_per_part_max = 0

    def apply(self, index, payload):
        self.steps.append("applied")
        return super().apply(index, payload)

    def parts(self):
        return map(self._record_written_part, super().parts())

    def _record_written_part(self, part):
        self.steps.append("wrote")
        tag, rows = msgspec.msgpack.decode(part)
        if tag == "shards":
            self.shards_per_part_max = max(self.shards_per_part_max, len(rows))
        return part

    def prepare(self, parts):
        """Like `yield from super().prepare(parts)`, but notes each step and the end."""
        reading = super().prepare(parts)
        while True:
            try:
                next(reading)
            except StopIteration as done:
                self.steps.append("read to its end")
                return done.value
            self.steps.append("read")
            yield


class LargeCluster(Cluster):
    """A cluster whose nodes use `RecordingMachine`."""

    async def start_node(self, name, **changes):
        self.start_count += 1
        machine = RecordingMachine()
        node = ConsensusNode(
            self.config(name, **changes),
            machine,
            rng=random.Random(f"{name} {self.start_count}"),
            monotonic=self.clock.monotonic,
        )
        await node.start()
        self.nodes[name], self.machines[name] = node, machine
        return node


async def commit(node, command):
    outcome = await node.propose(encode_entry(command))
    assert isinstance(outcome, Applied), outcome


async def create_large_namespace(leader):
    await commit(leader, Bootstrap(cluster_id="c", epoch_base=1))
    await commit(leader, cmd.create_namespace())
    for first in range(0, SHARDS, SLICE_RECORDS):
        keys = tuple(map(str, range(first, first + SLICE_RECORDS)))
        await commit(leader, cmd.declare_shards(*keys))


async def write_forever(leader, writes):
    """Keep committing small commands, and add an item to `writes` for each."""
    for number in itertools.count():
        await commit(leader, cmd.declare_shards(f"more {number}"))
        writes.append(number)
        await asyncio.sleep(0.002)


@pytest.mark.heavy
async def test_a_large_snapshot_is_transferred_in_slices_while_entries_commit():
    cluster = LargeCluster(compaction_min_entries=60)
    try:
        for name in cluster.addresses:
            await cluster.start_node(name)
        leader = await cluster.wait_for_leader()
        await create_large_namespace(leader)
        writes = []
        writing = asyncio.create_task(write_forever(leader, writes))
        # The writes make the leader take a snapshot.
        await until(lambda: leader.status().snapshot_bytes, within_s=30.0)
        # A follower restarts empty and catches up from that snapshot.
        name = cluster.followers()[0].config.name
        await cluster.stop_node(name)
        restarted = await cluster.start_node(name)
        await until(lambda: restarted.status().role == "follower", within_s=30.0)
        # Writes still commit afterwards.
        before = len(writes)
        await until(lambda: len(writes) > before + 5)
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
        # All nodes end with the same state.
        nodes, machines = cluster.nodes.values(), cluster.machines.values()
        await until(lambda: len({node.status().applied_index for node in nodes}) == 1)
        assert len({machine.digest() for machine in machines}) == 1
        assert_snapshot_was_sliced(cluster.machines[leader.config.name], cluster.machines[name])
    finally:
        await asyncio.gather(*[node.stop() for node in cluster.nodes.values()])


def assert_snapshot_was_sliced(leader: RecordingMachine, restarted: RecordingMachine):
    assert leader.shards_per_part_max == SLICE_RECORDS
    leader_steps = leader.steps
    first_write = leader_steps.index("wrote")
    # The leader applied an entry before it had written all the slices of its first snapshot.
    assert "applied" in leader_steps[first_write : first_write + SLICES]
    steps_while_reading = restarted.steps[: restarted.steps.index("read to its end")]
    # The restarted node took at least one step per slice, and applied no entry meanwhile.
    assert len(steps_while_reading) > SLICES
    assert set(steps_while_reading) == {"read"}
