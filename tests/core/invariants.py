"""Consistency checks that the replicated state must pass after every command.

The test helpers that apply commands, and the property tests, run these checks to catch a rule that
corrupts the state.

Each function returns a message for each violation, so an empty list means consistent. In the
`rules` tuples, a condition that must hold is paired with the message for when it does not.
"""

from coordinator.core.model.events import revision_of
from coordinator.core.model.shard import HANDOFF_STATES, Fate, Shard, ShardState
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState

_INDEXES = (
    *("_owned", "_incoming", "_reserved", "imported"),
    *("placeable", "in_flight", "pinned", "misplaced", "expiring", "strikes", "ending"),
    *("memory", "temporary", "_with_ceiling", "drain_targets"),
)
"""The attributes of `NamespaceState` that are derived from its tables."""


def invariant_violations(state: ClusterState) -> list[str]:
    errors: list[str] = []
    for name, namespace in state.namespaces.items():
        errors.extend(f"{name}: {message}" for message in namespace_violations(namespace))
        # Epochs and revisions come from the counters `next_epoch` and `next_revision`.
        newest = max((s.epoch for s in namespace.shards.values()), default=0)
        if newest >= state.next_epoch:
            errors.append(f"{name}: epoch {newest} was never handed out")
        if namespace.revision >= state.next_revision:
            errors.append(f"{name}: revision {namespace.revision} was never handed out")
    # `moved` holds the Raft members whose address has changed.
    errors.extend(
        f"{member.node}: revision {member.revision} was never handed out"
        for member in state.moved.values()
        if member.revision >= state.next_revision
    )
    return errors


def _wake_violations(namespace: NamespaceState) -> list[str]:
    wakes, shards = namespace.wakes, namespace.shards
    asleep = sorted((wake.at_ms, key) for key, wake in wakes.by_key.items() if key not in shards)
    errors = [] if [*wakes.asleep.starting_at()] == asleep else ["the order of wakes is wrong"]
    for key, wake in wakes.by_key.items():
        shard = shards.get(key)
        if not wake.is_final and (shard is None or shard.fate is not Fate.RETIRED):
            errors.append(f"key {key!r} has an unconfirmed end, but is not ending")
        if wake.is_final and wake.at_ms is None:
            errors.append(f"key {key!r} has a wake without a time")
    return errors


def namespace_violations(namespace: NamespaceState) -> list[str]:
    # An image holds only the tables, so loading it builds every index from scratch.
    rebuilt = NamespaceState.from_image(namespace.image())
    errors = [
        f"index {name} disagrees with the tables"
        for name in _INDEXES
        if getattr(rebuilt, name) != getattr(namespace, name)
    ]
    info = namespace.info
    if info.window is not None and namespace.reservations:
        errors.append("shards are reserved during a claim window")
    errors.extend(
        f"shard {key!r} has a clean stop under the impossible epoch {epoch}"
        for key, epoch in namespace.clean_stops.epochs.items()
        if key not in namespace.shards or epoch > namespace.shards[key].epoch
    )
    errors.extend(_wake_violations(namespace))
    errors.extend(
        f"shard {key!r} has an expiry or an author, but no operator's park"
        for key in (*namespace.park_ends, *namespace.park_authors)
        if key not in namespace.shards or namespace.shards[key].fate is not Fate.PARKED
    )
    if info.lease_bound_s < info.policy.lease_ttl_s:
        errors.append(
            f"leases of {info.policy.lease_ttl_s} s beyond the bound {info.lease_bound_s}"
        )
    errors.extend(
        f"executor {record.id!r}: {message}"
        for record in namespace.executors.values()
        for message in _executor_violations(namespace, record)
    )
    ids = [event.id for event in namespace.events]
    if ids != sorted(set(ids)):
        errors.append("events share ids or are out of order")
    if ids and revision_of(ids[-1]) > namespace.revision:
        errors.append(f"event {ids[-1]} has a future revision")
    key_by_epoch: dict[int, str] = {}
    for key, shard in namespace.shards.items():
        errors.extend(
            f"shard {key!r}: {message}" for message in _shard_violations(namespace, shard)
        )
        if shard.executor is not None and key_by_epoch.setdefault(shard.epoch, key) != key:
            errors.append(f"shards {key_by_epoch[shard.epoch]!r} and {key!r} share an epoch")
    return errors


def _executor_violations(namespace: NamespaceState, record: Executor) -> list[str]:
    # `closed` says why an incarnation ended. `predecessor` is the earlier incarnation whose end
    # this one is waiting for.
    reservation = namespace.reservations.get(record.id)
    close_cause = namespace.closed.get((record.id, record.incarnation))
    rules = (
        (record.predecessor != record.incarnation, "waits for itself"),
        (record.evicted or close_cause is None, f"registered although {close_cause}"),
        (
            # An executor keeps its record, marked as evicted, while its shards are reserved in
            # batches.
            reservation is None or (reservation.is_batched and record.evicted),
            "is registered but still has a reservation",
        ),
    )
    return [message for holds, message in rules if not holds]


def _shard_violations(namespace: NamespaceState, shard: Shard) -> list[str]:
    """Check that the fields of a shard's record agree with its state.

    In a handoff, the target may first warm the shard up (PREPARING), which sets `is_warm`. The
    owner then stops it (RELEASING), and the shard is `overdue` if that takes too long.
    """
    needs_owner = shard.state is ShardState.OWNED or shard.state in HANDOFF_STATES
    is_moving = shard.target is not None
    rules = (
        (needs_owner == (shard.executor is not None), f"{shard.state} with owner {shard.executor}"),
        (
            shard.executor is None or shard.executor in namespace.executors,
            f"owned by the unknown {shard.executor}",
        ),
        (shard.executor is None or shard.epoch > 0, "owned without an epoch"),
        (
            not is_moving or shard.target in namespace.executors,
            f"moving to the unknown {shard.target}",
        ),
        (
            not is_moving or (shard.state in HANDOFF_STATES and shard.target != shard.executor),
            f"{shard.state} of {shard.executor} with target {shard.target}",
        ),
        (shard.state is not ShardState.PREPARING or is_moving, "preparing without a target"),
        (
            not shard.is_warm or (shard.state is ShardState.RELEASING and is_moving),
            f"warm while {shard.state} with target {shard.target}",
        ),
        (not shard.overdue or shard.state is ShardState.RELEASING, f"overdue while {shard.state}"),
        (
            (shard.state is ShardState.PARKED)
            == (shard.fate is Fate.PARKED and shard.executor is None),
            f"{shard.state} with fate {shard.fate}",
        ),
        (shard.pin is not None or shard.pin_until_ms is None, "pin expiry without a pin"),
        (
            shard.reserved is None or shard.state is ShardState.VACANT,
            f"{shard.state} and reserved for {shard.reserved}",
        ),
        (
            # A shard adopted in a claim window gets an epoch above the one that was claimed.
            shard.claimed_epoch < shard.epoch or shard.claimed_epoch == 0,
            f"epoch {shard.epoch} although {shard.claimed_epoch} was claimed",
        ),
        (
            # `fate` says that a shard is parked or retired, or will be once its owner stops it. A
            # retired shard is deleted at that point.
            shard.fate is not Fate.RETIRED or shard.state is ShardState.RELEASING,
            f"{shard.state} while being retired",
        ),
    )
    return [message for holds, message in rules if not holds]
