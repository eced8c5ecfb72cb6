"""Builds the commands that continue from one node's state after the other nodes lost theirs.

For `--force-new-cluster`, `consensus/forced_recovery.py` writes the command to the journal.
"""

import random
from pathlib import Path
from typing import Final

from coordinator.consensus import ConsensusConfig, ConsensusError, force_new_cluster
from coordinator.core.commands import Applied, ForceNewCluster, RecoverCluster, Refused
from coordinator.core.model.types import EPOCH_SHIFT_BITS
from coordinator.core.state.claims import recovery_base
from coordinator.core.state_machine import ClusterState
from coordinator.runtime.clock import Clock
from coordinator.store.codec import Formats
from coordinator.store.store import StateMachine

ID_BITS: Final = 128
"""Length of the new cluster ID, the same as for a bootstrapped cluster."""


def recovery_payload(formats: Formats, clock: Clock, rng: random.Random) -> bytes:
    """Return the first entry of the winner of a recovery election."""
    command = RecoverCluster(
        cluster_id=f"{rng.getrandbits(64):016x}",
        epoch_base=clock.wall_ms() // 1000 << EPOCH_SHIFT_BITS,
        at_ms=clock.wall_ms(),
    )
    return formats.encode(command, formats.newest)


def recover_from_journal(
    config: ConsensusConfig, formats: Formats, former_id: str, clock: Clock, rng: random.Random
) -> str | None:
    """Turn the journal into a new cluster and return its ID, or None if already done.

    Raises ConsensusError, without changing anything, if recovery is impossible or unsafe.
    """
    if config.storage_dir is None:
        raise ConsensusError(
            "--force-new-cluster needs a journal, but storage.dir is empty. An in-memory "
            "cluster recovers once all nodes are running. If one cannot be started, start the "
            "others empty with --bootstrap; the executors then report which shards they own"
        )
    if not Path(config.storage_dir).is_dir():
        raise ConsensusError(f"--force-new-cluster: there is no journal in {config.storage_dir}")
    machine = StateMachine(formats)

    def payload() -> bytes:
        clock_base = clock.wall_ms() // 1000 << EPOCH_SHIFT_BITS
        command = ForceNewCluster(
            cluster_id=f"{rng.getrandbits(ID_BITS):032x}",
            former_id=_latest_id(machine.state, former_id),
            epoch_base=recovery_base(clock_base, machine.state.next_epoch),
            at_ms=clock.wall_ms(),
        )
        return formats.encode(command, formats.newest)

    return force_new_cluster(
        config,
        machine,
        former_id=former_id,
        payload=payload,
        cluster_id_of=_cluster_id_of,
        rng=rng,
    )


def _latest_id(state: ClusterState, former_id: str) -> str:
    """Return the last ID that the cluster `former_id` had.

    A recovery changes the part after the dot. A restarted survivor shows the ID in its snapshot,
    which may be the one from before. With that ID, the command would count as a repeat of the
    recovery, and would neither raise the epochs nor wait for the leases.
    """
    origin = former_id.partition(".")[0]
    for known in (state.cluster_id, state.former_id):  # the second after an interrupted attempt
        if known and known.partition(".")[0] == origin:
            return known
    return former_id


def _cluster_id_of(outcome: object) -> str:
    if isinstance(outcome, Applied):
        return outcome.resource
    reason = outcome.detail if isinstance(outcome, Refused) else repr(outcome)
    raise ConsensusError(f"--force-new-cluster: {reason}")
