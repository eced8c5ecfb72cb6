"""A replica that is reloaded from snapshots stays equal to one that replays the whole log.

Each seed applies one random history to both replicas. Only the replaying one also does a leader's
read-only work, so a rule that depends on a cache or on the order of an index makes them differ.
`CURRENT_EPOCH` and `CURRENT_INCARNATION` are placeholders, which `resolve_placeholders` replaces
from the state.

`any_command` generates one random command of the given types. `ImportShards` and `RestoreRecords`
load shards from an operator's file, and `EndRestore` ends the restore of a backup.
"""

import random
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import Pool, WhenEmpty
from coordinator.core.model.types import Claim
from coordinator.core.rules.removal import next_keys
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import encode_snapshot
from tests.core import command_builders as cmd
from tests.core.any_commands import CLUSTER_KINDS, EXECUTORS, KEYS, NAMESPACE_KINDS, any_command
from tests.core.command_builders import NS
from tests.core.invariants import invariant_violations
from tests.core.placeholders import CURRENT_EPOCH, CURRENT_INCARNATION, resolve_placeholders
from tests.store.encoding import decode_entry, decode_snapshot, encode_entry

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SEEDS_MIN, SEEDS_MAX = 50, 500
STEPS = 200
KINDS = CLUSTER_KINDS + NAMESPACE_KINDS
# Drawn more often in every history, to keep shards assigned and moving.
FREQUENT_KINDS = (
    *(commands.DeclareShards, commands.MoveShard, commands.MarkOverdue),
    *(commands.AssignShards, commands.StartHandoffs, commands.Acknowledge),
)

# An entry that reuses a key is a retry if its digest is the same, and otherwise a conflict.
IDEMPOTENCY_KEYS = ("k", "l", "m", "n")
REQUEST_DIGESTS = ("usual", "usual", "usual", "other")

# The product's limits, lowered so that short histories reach them.
LIMITS = {
    "core.model.balance_series.PAST_MAX": 1,
    "core.model.events.EVENTS_MAX": 6,
    "core.model.events.EVENTS_PER_KIND_MAX": 2,
    "core.model.ownership_history.HISTORY_MAX": 5,
    "core.rules.admin.TARGETS_MAX": 3,
    "core.rules.expiry.EXPIRED_MAX": 2,
    "core.rules.poison.STRIKES_MAX": 3,
    "core.rules.removal.BATCH_SHARDS": 1,
    "core.rules.reservations.RESERVATIONS_MAX": 2,
    "core.state.indexes.SORTED_MAX": 2,
    "core.state.namespace.CLOSED_MAX": 3,
    "core.state.prepared.SLICE_SHARDS": 1,
    "core.state_machine.NAMESPACES_MAX": 2,
    "core.state_machine.ONCE_MAX": 2,
    "store.codec.SLICE_RECORDS": 2,
}

# `with_rare_fields` puts executors in zones that are named after their hosts, h1 and h2.
POLICIES = (
    Policy(max_shards_per_executor=2),
    Policy(max_memory_per_executor=42, default_shard_memory=2),
    Policy(pools=(Pool(name="p", keys=KEYS[:2], zones=("h1",)),)),
    Policy(pools=(Pool(name="p", keys=KEYS[1:], zones=("h2",), when_empty=WhenEmpty.ANYWHERE),)),
)


@pytest.fixture(autouse=True)
def _tiny_limits(monkeypatch):
    for name, value in LIMITS.items():
        monkeypatch.setattr(f"coordinator.{name}", value)


def with_rare_fields(command, rng):
    """Change half of the commands to cover what `any_command` never generates.

    That is batches of several keys, pools, ceilings, zones, and imported pins that expire.
    """
    if rng.random() < 0.5:
        return command
    for name in ("claims", "released", "prepared"):
        if hasattr(command, name):
            claims = tuple(Claim(key, CURRENT_EPOCH) for key in rng.sample(KEYS, 3))
            command = replace(command, **{name: claims})
    if isinstance(
        command, commands.SettleReserved | commands.ReissueEpochs | commands.ForgetStrikes
    ):
        return replace(command, keys=tuple(rng.sample(KEYS, 3)))
    if isinstance(command, commands.SetPolicy):
        return replace(command, policy=rng.choice(POLICIES))
    if isinstance(command, commands.JoinExecutor):
        ceiling = rng.choice((None, 1, 3))
        profile = replace(command.profile, zone=command.profile.host, max_shards=ceiling)
        return replace(command, profile=profile)
    if isinstance(command, commands.ImportShards | commands.RestoreRecords):
        rows = (
            commands.ImportedShard(key=key, pin="a", pin_until_ms=1) for key in rng.sample(KEYS, 3)
        )
        return replace(command, shards=tuple(rows))
    return command


def announced_restart_commands(rng):
    """Return the commands that reserve shards, which rarely follow each other by chance."""
    executor = rng.choice(EXECUTORS)
    leave = cmd.close_incarnation(executor, incarnation=CURRENT_INCARNATION, reserve_s=5.0)
    return (
        cmd.assign_shards(*((key, executor) for key in KEYS), at_ms=0),
        replace(cmd.announce_leaving(executor, back_within_s=9.0), incarnation=CURRENT_INCARNATION),
        # With `is_batched`, the shards are reserved by several commands instead of one.
        replace(leave, is_batched=rng.random() < 0.7),
    )


def commands_that_resume_service(state, rng):
    """Yield the commands that let shards be assigned and moved again."""
    yield from (
        cmd.create_namespace(),
        cmd.declare_shards(*rng.sample(KEYS, 3)),
        commands.EndRestore(namespace=NS, by="", at_ms=0),
    )
    namespace = state.namespaces.get(NS)
    if namespace is None:
        return
    created = namespace.info.created_revision
    # A claim window may have to be sealed, which stops further claims, before it can be closed.
    for only_seals in (True, False):
        yield commands.CloseWindow(
            namespace=NS, created_revision=created, only_seals=only_seals, at_ms=0
        )
    # Restart each executor that is missing or cannot receive shards.
    for executor in EXECUTORS:
        record = namespace.executors.get(executor)
        if record is None or not namespace.is_eligible(record):
            dead = "" if record is None else record.predecessor or record.incarnation
            yield cmd.join(executor, incarnation=f"at-{state.next_revision}", predecessor_dead=dead)


def random_history(seed, state):
    """Yield entries that refer to `state`. Each seed has its own mix of commands."""
    rng = random.Random(seed)
    yield commands.Bootstrap(cluster_id="cluster", epoch_base=1_000)
    # The command types to draw from. A repeated type is drawn more often.
    kinds = 3 * FREQUENT_KINDS + tuple(rng.sample(KINDS, 30)) + 3 * tuple(rng.sample(KINDS, 10))
    for step in range(STEPS):
        # Random commands soon leave nothing that can be assigned, so repair that regularly.
        if step % 40 == 0:
            yield from commands_that_resume_service(state, rng)
        if rng.random() < 0.03:
            yield from (
                resolve_placeholders(command, state) for command in announced_restart_commands(rng)
            )
        entry = resolve_placeholders(with_rare_fields(any_command(rng.choice, kinds), rng), state)
        # This command applies only if it names the current policy version.
        if isinstance(entry, commands.SettleLease) and NS in state.namespaces:
            entry = replace(entry, policy_version=state.namespaces[NS].info.policy_version)
        if rng.random() < 0.1:
            key, request_digest = rng.choice(IDEMPOTENCY_KEYS), rng.choice(REQUEST_DIGESTS)
            entry = cmd.with_idempotency_key(entry, key, request_digest=request_digest)
        yield entry


def snapshot_bytes(state):
    return [*encode_snapshot(state.image())]


def do_leaders_reads(state, rng):
    """Make a dry run and plan a batch of an executor's removal, both of which may fill caches."""
    state.check(resolve_placeholders(any_command(rng.choice, KINDS), state))
    for namespace in state.namespaces.values():
        next_keys(namespace, rng.choice(EXECUTORS), rng.choice(("", *KEYS)))


class ReloadingReplica:
    """A replica that replaces its state with a snapshot of itself at random moments.

    As on a node, the snapshot is begun at one point and read while later entries are applied.
    Those entries are then replayed on the reloaded state.
    """

    def __init__(self, rng):
        self.state = ClusterState()
        self._rng = rng
        self._open_snapshot = None
        self._entries_since_snapshot = []

    def apply(self, entry):
        outcome = self.state.apply(entry)
        self._entries_since_snapshot.append(entry)
        if self._open_snapshot is None and self._rng.random() < 0.3:
            self._open_snapshot, self._entries_since_snapshot = self.state.view(), []
        if self._open_snapshot is not None and self._rng.random() < 0.5:
            self.state = decode_snapshot(encode_snapshot(self._open_snapshot))
            self._open_snapshot = None
            for later_entry in self._entries_since_snapshot:
                self.state.apply(later_entry)
        return outcome


def compare_replicas(seed, inject_bug=lambda entry: entry):
    """Assert equal outcomes and states after each entry. Return the command types with an effect.

    `inject_bug` can change each entry before it is applied.
    """
    rng = random.Random(-seed - 1)  # independent of the history's own generator
    replayed, reloading = ClusterState(), ReloadingReplica(rng)
    snapshot = snapshot_bytes(replayed)
    effective_types = set()
    for step, generated in enumerate(random_history(seed, replayed)):
        entry = decode_entry(encode_entry(inject_bug(generated)))
        do_leaders_reads(replayed, rng)
        old_snapshot, old_prepared_count = snapshot, replayed.prepared.count
        outcome = replayed.apply(entry)
        snapshot = snapshot_bytes(replayed)
        # `PrepareShards` changes only `prepared`, a cache outside the snapshot.
        if snapshot != old_snapshot or replayed.prepared.count != old_prepared_count:
            effective_types.add(type(entry))
        context = f"replicas differ: seed {seed}, step {step}, {entry}"
        assert reloading.apply(entry) == outcome, context
        assert snapshot_bytes(reloading.state) == snapshot, context
    assert invariant_violations(replayed) == invariant_violations(reloading.state) == [], seed
    return effective_types


def test_replicas_stay_equal_and_every_command_takes_effect():
    never_effective = set(KINDS)
    for seed in range(SEEDS_MAX):
        never_effective -= compare_replicas(seed)
        if seed >= SEEDS_MIN and not never_effective:
            break
    assert not never_effective, (
        "give these commands values that make them apply, in any_commands.py"
    )


def test_replica_divergence_from_an_unnamed_pin_expiry_is_detected():
    """Show that the comparison can fail, with a bug of earlier releases.

    Their `ExpireActions` named no pins, so each node chose them in the order of its own index.
    """

    def without_named_pins(entry):
        return replace(entry, pins=None) if isinstance(entry, commands.ExpireActions) else entry

    def compare_all_seeds():
        for seed in range(SEEDS_MAX):
            compare_replicas(seed, inject_bug=without_named_pins)

    with pytest.raises(AssertionError, match=r"replicas differ.*ExpireActions"):
        compare_all_seeds()
