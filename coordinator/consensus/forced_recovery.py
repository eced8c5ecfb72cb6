"""Start a new cluster from the journal of the only surviving member.

This runs at startup, before any link exists, as an ordinary single-member cluster. It commits the
whole log, commits the entry that changes the cluster id, and compacts the log, so members that join
later never see the old id.

Replacement members start empty and would stay quarantined forever. The `sole` journal note lets the
survivor adopt them (see `patches.quarantine`).

Adopted members vote only for the survivor until they have caught up. If one is lost before the
first admission, the operator must force again.

One transaction records the conversion, so it can be repeated after a crash. A wrong id changes
nothing, and neither does a flag that is left in a unit file. Members of the old cluster are
rejected by id, and exit once a majority rejects them. If they were not lost after all, two clusters
exist, and the shards' epochs show which is newer.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import orjson

from coordinator.consensus.base.adapter import SUCCESS, logger
from coordinator.consensus.base.interface import (
    ConsensusConfig,
    ConsensusError,
    SlicedMachine,
    StateMachine,
)
from coordinator.consensus.base.membership import Membership, decode_membership
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.base import RaftPatch
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.membership import MembershipChanges
from coordinator.consensus.raft.member import RaftMember
from coordinator.consensus.storage.disk import Disk
from coordinator.consensus.storage.sqlite import open_journal
from coordinator.consensus.transport.addresses import decode_moved

STEP_S: Final = 0.05
"""Virtual time per step. There are no peers to stay in time with."""
CLOCK_READ_S: Final = 1e-4
"""Virtual time per clock read, so that loops waiting for time to pass terminate."""
STEPS_MAX: Final = 200_000
"""Limit on the steps to wait for a commit or a compaction. A snapshot of a million shards takes
2,000 steps, and the longest log about 20."""


def force_new_cluster(
    config: ConsensusConfig,
    machine: StateMachine | SlicedMachine,
    *,
    former_id: str,
    payload: Callable[[], bytes],
    cluster_id_of: Callable[[object], str],
    rng: random.Random,
    open_disk: Callable[[], Disk] | None = None,
) -> str | None:
    """Convert this node's journal and return the new cluster id, or None if already converted.

    The journal must belong to cluster `former_id`. `payload` builds the entry with the new id;
    `cluster_id_of` extracts the new id from its result or raises. `machine` must not be reused
    afterwards. Raises ConsensusError if the journal cannot be converted.
    """

    def open_default_disk() -> Disk:
        return open_journal(config.storage_dir or "", config.name)

    open_disk = open_disk or open_default_disk
    if not _needs_conversion(open_disk(), former_id):
        return None
    single_member = replace(config, peers={config.name: config.peers[config.name]}, bootstrap=False)
    disk = open_disk()
    patches: list[RaftPatch] = [
        patch(disk) if patch is DurableLog else patch()
        for patch in PATCHES
        if patch is not MembershipChanges
    ]
    clock = _VirtualClock()
    raft = RaftMember(single_member, machine, patches, rng=rng, clock=clock)
    try:
        cluster_id = cluster_id_of(_commit_alone(raft, clock, payload))
        _compact(raft, clock)
        # Written last and in one transaction, so the procedure can be repeated after a crash.
        for name, value in (
            ("cluster_id", cluster_id),
            ("members", _new_members(config, raft).to_json()),
            ("moved", _new_moves(config, raft)),
            ("forced", former_id),
            ("sole", "1"),
            ("adopted", "{}"),
        ):
            raft.engine.log.note(name, value)
        _step(raft, clock)
    finally:
        raft.engine.log.close()
    logger.warning(
        "cluster_forced node=%s former=%s cluster_id=%s", config.name, former_id, cluster_id
    )
    return cluster_id


def _new_members(config: ConsensusConfig, raft: RaftMember) -> Membership:
    """Return the members in the settings, with a version above any in the journal."""
    stored = raft.engine.log.notes.get("members")
    version = 0 if stored is None else decode_membership(stored).version
    # The log may have held one list beyond the stored one.
    return Membership(version + 2 if version else 0, dict(config.peers))


def _new_moves(config: ConsensusConfig, raft: RaftMember) -> str:
    """Return the stored moves with the addresses in the settings, which define the new cluster."""
    moved = decode_moved(orjson.loads(raft.engine.log.notes.get("moved", "{}")))
    kept = {name: (moved[name][0], at) for name, at in config.peers.items() if name in moved}
    return orjson.dumps(kept).decode()


def _needs_conversion(disk: Disk, former_id: str) -> bool:
    """Return False if already converted. Raise ConsensusError if conversion is not allowed."""
    try:
        notes = disk.load().notes
    finally:
        disk.close()
    if notes.get("forced") == former_id:
        return False
    cluster_id = notes.get("cluster_id")
    if cluster_id is None:
        raise ConsensusError(
            f"{disk.path}: belongs to no cluster yet; start without --force-new-cluster"
        )
    # A restarted node may show its ID from before a recovery, which changed the part after the dot.
    if cluster_id.partition(".")[0] != former_id.partition(".")[0]:
        raise ConsensusError(f"{disk.path}: belongs to cluster {cluster_id}, not {former_id}")
    if notes.get("admitted") != notes.get("nonce"):
        raise ConsensusError(
            f"{disk.path}: this node never caught up and may lack committed entries; use another "
            "member's journal"
        )
    return True


class _VirtualClock:
    """A clock that advances only when stepped or read."""

    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        self.now_s += CLOCK_READ_S
        return self.now_s


def _step(raft: RaftMember, clock: _VirtualClock) -> None:
    clock.now_s += STEP_S
    raft.step()
    raft.take_outbox()
    if raft.fatal is not None or raft.disk_fault is not None:
        raise ConsensusError(f"cannot force a new cluster: {raft.fatal or raft.disk_fault}")


def _step_until(raft: RaftMember, clock: _VirtualClock, condition: Callable[[], bool]) -> None:
    for _ in range(STEPS_MAX):
        if condition():
            return
        _step(raft, clock)
    raise ConsensusError(f"forcing a new cluster did not finish in {STEPS_MAX} steps")


def _commit_alone(raft: RaftMember, clock: _VirtualClock, payload: Callable[[], bytes]) -> object:
    """Commit the existing log and then `payload`, and return its result."""
    results: list[tuple[Any, int]] = []
    _step_until(raft, clock, lambda: raft.is_ready_leader)
    raft.propose(payload(), lambda outcome, error: results.append((outcome, error)), 0)
    _step_until(raft, clock, lambda: bool(results))
    outcome, error = results[0]
    if error != SUCCESS:
        raise ConsensusError(f"cannot force a new cluster: PySyncObj error {error}")
    return outcome


def _compact(raft: RaftMember, clock: _VirtualClock) -> None:
    """Replace the log with a snapshot of the current state."""
    snapshots, engine = raft.snapshots, raft.engine
    goal = engine.applied_index
    _step_until(raft, clock, lambda: not snapshots.is_creating)
    if snapshots.index < goal:
        engine.forceLogCompaction()
        _step_until(raft, clock, lambda: snapshots.index >= goal and not snapshots.is_creating)
    _step_until(raft, clock, lambda: not engine.log.is_behind)
