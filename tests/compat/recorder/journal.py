"""Records a release's journal (a node's SQLite file of Raft state) for `test_stored_data.py`.

The journal gets a vote, a snapshot, every type of command after that snapshot, and every *note*,
which is a named value such as the cluster ID. `record_journal` is the entry point.

This runs inside an unpacked release, and uses its names: `store.execute` commits a command,
`machine.parts()` is a snapshot of the state and `digest()` its hash, `recover_from_journal` is what
`--force-new-cluster` runs, and `Once` wraps a command with an idempotency key.

`--force-new-cluster` lets one node continue alone, as a new cluster, after the others are lost. To
*move* a member is to register its address anew. `FORMATS` is the range of log formats that the
release reads.
"""

import contextlib
import random
import sqlite3
from pathlib import Path

from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.core import commands
from coordinator.core.model.types import NamespaceKind
from coordinator.force_new_cluster import recover_from_journal
from coordinator.runtime.clock import SystemClock
from coordinator.store.codec import FORMATS
from coordinator.store.store import ReplicatedStore, StateMachine
from coordinator.store.watches import Watches
from tests.compat.recorder.replays import random_commands
from tests.core.any_commands import NAMESPACE_KINDS as NAMESPACE_COMMAND_TYPES
from tests.core.any_commands import any_command as random_command
from tests.core.command_builders import DEFAULT_POLICY, create_namespace
from tests.core.placeholders import resolve_placeholders
from tests.ports import free_ports
from tests.waiting import until

EXPECTED_NOTES = {
    "admitted",
    "adopted",
    "cluster_id",
    "forced",
    "founders",
    "is_open",
    "members",
    "moved",
    "node",
    "nonce",
    "nonces",
    "outvoted",
    "sole",
}
"""The names of all notes that the release can store. The recorded journal must have each."""


def _config(name, peers):
    return ConsensusConfig(
        name=name,
        peers=peers,
        api_url=f"http://{peers[name]}",
        storage_dir=name,
        compaction_min_entries=400,
        formats=(FORMATS.oldest, FORMATS.newest),
    )


@contextlib.asynccontextmanager
async def _running_member(name, peers):
    """Yield a running node's store and state machine."""
    machine = StateMachine()
    node = ConsensusNode(_config(name, peers), machine, rng=random.Random())
    store = ReplicatedStore(machine, node, Watches())
    await node.start()
    try:
        yield store, machine
    finally:
        await node.stop()


@contextlib.asynccontextmanager
async def _running_cluster(peers):
    """Yield the leader's store and state machine."""
    async with contextlib.AsyncExitStack() as stack:
        members = [await stack.enter_async_context(_running_member(name, peers)) for name in peers]

        def find_leader():
            for store, machine in members:
                if store.consensus._raft.is_ready_leader:
                    return store, machine
            return None

        yield await until(find_leader, 60)
        # Stop only when all members have the same state.
        await until(lambda: len({machine.digest() for _, machine in members}) == 1, 60)


@contextlib.asynccontextmanager
async def _temporary_member(leader, peers, name):
    """Add a member, wait until it votes, and remove it at the end."""
    consensus, address = leader.consensus, f"127.0.0.1:{free_ports(1)[0]}"
    await leader.change_members(
        consensus.plan_add(name, address), commands.ChangeMembers(node=name)
    )
    async with _running_member(name, peers | {name: address}):
        await until(lambda: name in consensus._raft.quorum.committed.voters, 60)
        yield
        await leader.change_members(consensus.plan_remove(name), commands.ChangeMembers(node=name))


def _other_command_types(rng):
    """Return a command of each type that `record_journal` does not otherwise commit."""
    return [
        commands.ForceNewCluster(cluster_id="next", former_id="cluster", epoch_base=1, at_ms=1),
        commands.CreateNamespace(
            namespace="gone", kind=NamespaceKind.OPEN, shard_count=0, policy=DEFAULT_POLICY, at_ms=1
        ),
        commands.Once(key="delete", digest="d", command=commands.DeleteNamespace(namespace="gone")),
        *(random_command(rng.choice, [kind]) for kind in NAMESPACE_COMMAND_TYPES * 2),
    ]


async def record_journal():
    """Return the journal's files after a clean stop and a crash, and what they must contain."""
    rng = random.Random(1)
    peers = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    bootstrap = commands.Bootstrap(cluster_id="cluster", epoch_base=1000)
    move = commands.MoveMember(node="n3", raft=peers["n3"], api=f"http://{peers['n3']}")
    # Three members found the cluster, move n3 and apply random commands.
    async with _running_cluster(peers) as (leader, _):
        for entry in (bootstrap, create_namespace(NamespaceKind.FIXED, shard_count=3), move):
            await leader.execute(entry)
        for entry in random_commands(leader.state, rng, count=300):
            await leader.execute(entry)
    # n1 is forced to continue alone, from its journal of the cluster with the ID "cluster".
    only_n1 = {"n1": peers["n1"]}
    recover_from_journal(_config("n1", only_n1), FORMATS, "cluster", SystemClock(), rng)
    async with _running_cluster(only_n1) as (leader, machine):
        leader.consensus.record_outvoted(is_outvoted=False)
        # Write until a snapshot is taken, so that it lists n4 as a member.
        async with _temporary_member(leader, only_n1, "n4"):
            index_with_n4 = leader.consensus.status().applied_index
            for entry in random_commands(leader.state, rng, count=5000):
                await leader.execute(entry)
                if leader.consensus.status().snapshot_index > index_with_n4:
                    break
        # These member changes come after the snapshot, so they stay in the log.
        async with _temporary_member(leader, only_n1, "n5"):
            pass
        # So does an entry of each remaining command type, whether it is applied or refused.
        # `resolve_placeholders` fills in the current epochs and incarnations.
        for entry in (bootstrap, move, *_other_command_types(rng)):
            await leader.execute(resolve_placeholders(entry, leader.state))
        # Copied while the node runs, as after a crash: the newest entries are in the WAL only.
        crashed = _read_journal_files()
        status = leader.consensus.status()
    stopped = _read_journal_files()
    with contextlib.closing(sqlite3.connect("n1/journal.sqlite")) as database:
        notes = dict(database.execute("select name, value from note"))
    assert set(notes) == EXPECTED_NOTES, notes
    assert index_with_n4 < status.snapshot_index < status.applied_index
    return {
        "files": {"stopped": stopped, "crashed": crashed},
        "notes": notes,
        "term": status.term,
        "applied_index": status.applied_index,
        "state": list(machine.parts()),
    }


def _read_journal_files():
    return {path.name: path.read_bytes() for path in Path("n1").glob("journal.*")}
