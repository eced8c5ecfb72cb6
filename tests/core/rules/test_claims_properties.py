"""Ownership stays exclusive after total state loss, with claims in any order.

Each seed runs a random history on one cluster and then replaces it with an empty one. During the
new claim window, the surviving executors report their shards, repeat outdated reports or lose their
leases. `OwnershipModel` tracks what each may still be running; a holder is an executor's name and
incarnation. The last tests inject bugs, to show that this check can fail.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from coordinator.core import commands
from coordinator.core.model.types import Executor, ExecutorProfile, ExecutorStatus
from coordinator.core.rules import claims as claim_rules
from coordinator.core.state.claims import ClaimResult
from tests.core import command_builders as cmd
from tests.core.any_commands import any_command
from tests.core.builders import apply_ok, close_claim_window, namespace_of, state_without_namespaces
from tests.core.command_builders import NS
from tests.core.invariants import invariant_violations
from tests.core.ownership_model import Holder, OwnershipModel
from tests.core.placeholders import resolve_placeholders
from tests.core.random_histories import history_start_state, new_ownership_model, random_commands

SEEDS = 120
STEPS_BEFORE_LOSS = 80
WINDOW_STEPS = 50
STEPS_AFTER_WINDOW = 40
NEW_EPOCH_BASE = 1_000_000
"""The first epoch of the second cluster."""


@dataclass
class RecoveryModel:
    """Surviving executors and a new, empty cluster."""

    seed: int
    are_assignments_served: bool = False
    """An injected bug: deliver assignments during the window."""
    rng: random.Random = field(init=False)
    ownership: OwnershipModel = field(init=False)
    ever_held: dict[Holder, dict[str, int]] = field(default_factory=dict)
    """Every shard and epoch that each executor ever held, for delayed claims."""
    reported: dict[Holder, None] = field(default_factory=dict)
    """The holders whose heartbeat the new cluster has accepted, as an ordered set."""
    stopped_shards: dict[Holder, dict[str, int]] = field(default_factory=dict)
    """The shards of executors whose lease expired before they reported."""

    def __post_init__(self) -> None:
        self.rng = random.Random(f"aftermath {self.seed}")
        self.ownership = new_ownership_model()
        # Run the first cluster, and note what each incarnation has held.
        lost_cluster = history_start_state()
        for command in random_commands(self.seed, lost_cluster, STEPS_BEFORE_LOSS):
            self.ownership.apply_and_follow(command, lost_cluster)
            for key, holders in self.ownership.running.items():
                for holder, epochs in holders.items():
                    self.ever_held.setdefault(holder, {})[key] = max(epochs)
        # Replace it with an empty cluster, whose new namespace opens a claim window.
        self.state = state_without_namespaces(NEW_EPOCH_BASE)
        apply_ok(self.state, cmd.create_namespace())

    def running_shards(self, holder: Holder) -> dict[str, int]:
        """The shards that the holder may be running, each with its highest epoch."""
        return {
            key: max(epochs_by_holder[holder])
            for key, epochs_by_holder in self.ownership.running.items()
            if holder in epochs_by_holder
        }

    def survivors(self) -> list[Holder]:
        """The holders that may be running any shard."""
        return sorted({holder for holders in self.ownership.running.values() for holder in holders})

    def steps(self) -> Iterator[object]:
        """Run the window, close it and run more random commands, yielding a description of each."""
        for _ in range(WINDOW_STEPS):
            yield self.random_window_event()
            if self.are_assignments_served:
                self.ownership.start_assigned_shards(self.state)
        # A lease has passed, so executors that never reported have stopped.
        for holder in self.survivors():
            if holder not in self.reported:
                self.ownership.stop_all_shards(holder)
        # Executors that lost their lease and rejoined now claim the shards that they stopped.
        for (executor, incarnation), claims in sorted(self.stopped_shards.items()):
            command = cmd.adopt_claims(
                executor, *claims.items(), incarnation=incarnation, is_held=False
            )
            self.state.apply(command)
            yield command
        close_claim_window(self.state)
        self.ownership.start_assigned_shards(self.state)
        yield "the window is closed"
        other_seed = -self.seed - 1
        for command in random_commands(other_seed, self.state, STEPS_AFTER_WINDOW):
            self.ownership.apply_and_follow(command, self.state)
            yield command

    def random_window_event(self) -> object:
        """Perform one random event of the claim window, and return a description of it."""
        holders = self.survivors()
        match self.rng.choice(("heartbeat", "heartbeat", "delayed", "lease expiry", "other")):
            case "heartbeat" if holders:
                holder = self.rng.choice(holders)
                return self.send_heartbeat(holder, self.running_shards(holder))
            case "delayed" if self.ever_held:
                # A delayed heartbeat with outdated claims.
                holder = self.rng.choice(sorted(self.ever_held))
                return self.send_heartbeat(
                    holder, {**self.ever_held[holder], **self.running_shards(holder)}
                )
            case "lease expiry" if holders:
                return self.expire_lease(self.rng.choice(holders))
            case _:
                return self.apply_random_command()

    def apply_random_command(self) -> object:
        """Apply a random command, unless it would bypass this model's claims or window."""
        command = resolve_placeholders(any_command(self.rng.choice), self.state)
        if isinstance(command, commands.CloseWindow | commands.AdoptClaims | commands.SetPolicy):
            return None
        # `claimed` is set in the join of a survivor, to the highest epoch that it holds.
        if isinstance(command, commands.JoinExecutor) and command.claimed is not None:
            return None
        self.ownership.record_stops(command, self.state)
        self.state.apply(command)
        return command

    def send_heartbeat(self, holder: Holder, claims: dict[str, int]) -> object:
        """Join and claim as the leader does for a heartbeat. A refused holder stops its shards."""
        executor, incarnation = holder
        status = self.rng.choice((ExecutorStatus.ACTIVE, ExecutorStatus.LEAVING))
        outcome = self.state.apply(
            commands.JoinExecutor(
                namespace=NS,
                executor=executor,
                incarnation=incarnation,
                profile=ExecutorProfile(host="h1", status=status),
                at_ms=0,  # the time does not matter here
                claimed=max(claims.values(), default=0),
            )
        )
        if isinstance(outcome, commands.Applied) and claims:
            outcome = self.state.apply(
                cmd.adopt_claims(executor, *claims.items(), incarnation=incarnation)
            )
        if isinstance(outcome, commands.Applied):
            self.reported[holder] = None
            self.ownership.holders[holder] = None  # adds it to the model's known incarnations
            # An accepted holder must own all that it runs.
            owned = set(namespace_of(self.state).owned(executor))
            assert set(self.running_shards(holder)) <= owned, f"ownership error: {holder}"
        else:
            self.ownership.stop_all_shards(holder)  # The incarnation is closed and stops.
        return holder, claims, outcome

    def expire_lease(self, holder: Holder) -> object:
        """Expire an unreported holder's lease. It rejoins, and claims its shards later."""
        if holder in self.reported:
            return None
        claims = self.running_shards(holder)
        self.ownership.stop_all_shards(holder)
        outcome = self.send_heartbeat(holder, {})
        if holder in self.reported:
            self.stopped_shards[holder] = claims
        return outcome


def check_all_seeds(
    *, checks_invariants: bool = False, are_assignments_served: bool = False
) -> None:
    for seed in range(SEEDS):
        model = RecoveryModel(seed, are_assignments_served=are_assignments_served)
        for step in model.steps():
            assert model.ownership.double_owners() == {}, f"ownership error: seed {seed}, {step}"
            if checks_invariants:
                assert invariant_violations(model.state) == [], f"seed {seed}, {step}"


@pytest.mark.heavy
@pytest.mark.timeout(300)
def test_recovery_never_creates_two_owners_and_keeps_the_invariants() -> None:
    check_all_seeds(checks_invariants=True)


@pytest.mark.heavy
def test_reporting_survivor_keeps_its_shards() -> None:
    claimed = 0
    for seed in range(SEEDS):
        model = RecoveryModel(seed)
        held = {holder: model.running_shards(holder) for holder in model.survivors()}
        for holder, claims in held.items():
            model.send_heartbeat(holder, claims)
        close_claim_window(model.state)
        namespace = namespace_of(model.state)
        # A survivor whose heartbeat was refused has stopped, and keeps nothing.
        for holder in model.reported:
            new_epochs = {key: epoch for key, epoch, _duty in namespace.assignments(*holder)}
            for key, old_epoch in held[holder].items():
                assert new_epochs[key] > old_epoch
                claimed += 1
    # The histories must leave enough running shards for the check to mean something.
    assert claimed > SEEDS


# Injected bugs.


def test_model_detects_assignments_that_are_served_during_the_window() -> None:
    with pytest.raises(AssertionError, match="ownership error"):
        check_all_seeds(are_assignments_served=True)


def test_model_detects_that_the_first_claim_wins_instead_of_the_highest(monkeypatch) -> None:
    resolve_claim = claim_rules.resolve_claim

    def first_claim_wins(info, shard, claimant, *args, **options) -> ClaimResult:
        if shard is not None and shard.executor not in (None, claimant):
            return ClaimResult.LOST
        return resolve_claim(info, shard, claimant, *args, **options)

    monkeypatch.setattr(claim_rules, "resolve_claim", first_claim_wins)
    with pytest.raises(AssertionError, match="ownership error"):
        check_all_seeds()


def test_model_detects_ignored_claims_of_leaving_executors(monkeypatch) -> None:
    apply_claim = claim_rules._apply_claim

    def ignore_if_leaving(txn, record: Executor, *args) -> ClaimResult:
        if record.profile.status is ExecutorStatus.LEAVING:
            return ClaimResult.LOST
        return apply_claim(txn, record, *args)

    monkeypatch.setattr(claim_rules, "_apply_claim", ignore_if_leaving)
    with pytest.raises(AssertionError, match="ownership error"):
        check_all_seeds()
