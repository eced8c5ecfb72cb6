"""Ownership stays exclusive after total state loss, with claims in any order."""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from coordinator.core import commands as c
from coordinator.core.model.types import Claim, Executor, ExecutorProfile, ExecutorStatus
from coordinator.core.rules import claims as claim_rules
from coordinator.core.state.claims import ClaimResult
from tests.core.any_commands import EXECUTORS, aimed, any_command
from tests.core.builders import (
    NS,
    applied,
    bootstrapped,
    claim,
    close_window,
    create,
    space,
)
from tests.core.ownership_model import Holder, OwnershipModel
from tests.core.test_properties import begun, walk

SEEDS = 120
BEFORE_STEPS = 80
WINDOW_STEPS = 50
AFTER_STEPS = 40
LATER_EPOCHS = 1_000_000
"""The first epoch of the second cluster."""

_NOT_IN_A_WINDOW = (c.CloseWindow, c.AdoptClaims, c.SetPolicy)
"""Commands that are not drawn at random during the window."""


@dataclass
class RecoveryModel:
    """Surviving executors and a new, empty cluster."""

    seed: int
    are_sets_told: bool = False
    """An injected bug: deliver assignments during the window."""
    rng: random.Random = field(init=False)
    rights: OwnershipModel = field(init=False)
    was: dict[Holder, dict[str, int]] = field(default_factory=dict)
    """Every shard and epoch that each executor ever held, for delayed claims."""
    heard: dict[Holder, None] = field(default_factory=dict)
    given_up: dict[Holder, dict[str, int]] = field(default_factory=dict)
    """The shards of executors whose lease expired before they reported."""

    def __post_init__(self) -> None:
        self.rng = random.Random(f"aftermath {self.seed}")
        self.rights = OwnershipModel(known={(executor, "1"): None for executor in EXECUTORS})
        before = begun()
        for command in walk(self.seed, before, BEFORE_STEPS):
            self.rights.before(command, before)
            before.apply(command)
            self.rights.after(before)
            for key, holders in self.rights.acting.items():
                for holder, epochs in holders.items():
                    self.was.setdefault(holder, {})[key] = max(epochs)
        self.state = bootstrapped(LATER_EPOCHS)
        applied(self.state, create())

    def holds(self, holder: Holder) -> dict[str, int]:
        acting = self.rights.acting.items()
        return {key: max(of[holder]) for key, of in acting if holder in of}

    def live_on(self) -> list[Holder]:
        return sorted({holder for holders in self.rights.acting.values() for holder in holders})

    def run(self) -> str:
        """Describe the first double ownership, if any."""
        for at, what in enumerate(self.steps()):
            faults = self.state.check_invariants()
            contested = self.rights.contested()
            if faults or contested:
                return f"seed {self.seed}, step {at}: {faults} {contested} after {what}"
        return ""

    def steps(self) -> Iterator[object]:
        for _ in range(WINDOW_STEPS):
            yield self.in_window()
            if self.are_sets_told:
                self.rights.after(self.state)
        # A lease has passed, so executors that never reported have stopped.
        for holder in [one for one in self.live_on() if one not in self.heard]:
            self.rights.end(holder)
        for (executor, incarnation), claims in sorted(self.given_up.items()):
            command = claim(executor, *claims.items(), incarnation=incarnation, is_held=False)
            self.state.apply(command)
            yield command
        close_window(self.state)
        self.rights.after(self.state)
        yield "the window is closed"
        for command in walk(-self.seed - 1, self.state, AFTER_STEPS):
            self.rights.before(command, self.state)
            self.state.apply(command)
            self.rights.after(self.state)
            yield command

    def in_window(self) -> object:
        holders = self.live_on()
        match self.rng.choice(("beat", "beat", "late", "lapse", "other")):
            case "beat" if holders:
                holder = self.rng.choice(holders)
                return self.beat(holder, self.holds(holder))
            case "late" if self.was:
                # A delayed heartbeat with outdated claims.
                holder = self.rng.choice(sorted(self.was))
                return self.beat(holder, {**self.was[holder], **self.holds(holder)})
            case "lapse" if holders:
                return self.lapse(self.rng.choice(holders))
            case _:
                command = aimed(any_command(self.rng.choice), self.state)
                is_said_here = isinstance(command, _NOT_IN_A_WINDOW) or (
                    isinstance(command, c.JoinExecutor) and command.claimed is not None
                )
                if not isinstance(command, c.NamespaceCommand) or is_said_here:
                    return None
                self.rights.before(command, self.state)
                self.state.apply(command)
                return command

    def beat(self, holder: Holder, claims: dict[str, int]) -> object:
        """A heartbeat is acknowledged only after all that it holds is adopted."""
        executor, incarnation = holder
        status = self.rng.choice((ExecutorStatus.ACTIVE, ExecutorStatus.LEAVING))
        outcome = self.state.apply(
            c.JoinExecutor(
                namespace=NS,
                executor=executor,
                incarnation=incarnation,
                profile=ExecutorProfile(host="h1", status=status),
                at_ms=0,
                claimed=max(claims.values(), default=0),
            )
        )
        if isinstance(outcome, c.Applied) and claims:
            outcome = self.state.apply(claim(executor, *claims.items(), incarnation=incarnation))
        if isinstance(outcome, c.Applied):
            self.heard[holder] = None
            self.rights.known[holder] = None
            assert set(self.holds(holder)) <= set(space(self.state).owned(executor)), holder
        else:
            self.rights.end(holder)  # The incarnation is closed and stops.
        return holder, claims, outcome

    def lapse(self, holder: Holder) -> object:
        """Expire the executor's lease before it reports the shards that it stopped."""
        if holder in self.heard:
            return None
        claims = self.holds(holder)
        self.rights.end(holder)
        outcome = self.beat(holder, {})
        if holder in self.heard:
            self.given_up[holder] = claims
        return outcome


@pytest.mark.timeout(300)
def test_recovery_never_creates_two_owners() -> None:
    assert [found for seed in range(SEEDS) if (found := RecoveryModel(seed).run())] == []


def test_reporting_survivor_keeps_its_shards() -> None:
    kept = 0
    for seed in range(SEEDS):
        aftermath = RecoveryModel(seed)
        held = {one: aftermath.holds(one) for one in aftermath.live_on()}
        for holder, claims in held.items():
            aftermath.beat(holder, claims)
        close_window(aftermath.state)
        now = space(aftermath.state)
        for (executor, incarnation), claims in held.items():
            if (executor, incarnation) in aftermath.heard:
                given = {key: epoch for key, epoch, _ in now.assignments(executor, incarnation)}
                assert given.keys() >= claims.keys()
                assert all(given[key] > epoch for key, epoch in claims.items())
                kept += len(claims)
    assert kept > SEEDS


# -- injected bugs -----------------------------------------------------------------------------


def test_model_detects_early_assignments() -> None:
    assert _is_detected(are_sets_told=True)


def test_model_detects_wrong_claim_priority(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    true = claim_rules.resolve_claim

    def first_come(*args: object, **how: object) -> ClaimResult:
        found = true(*args, **how)  # type: ignore[arg-type]
        shard = args[1]
        is_taken = shard is not None and shard.executor not in (None, args[2])  # type: ignore[attr-defined]
        return ClaimResult.LOST if is_taken else found

    monkeypatch.setattr(claim_rules, "resolve_claim", first_come)
    assert _is_detected()


def test_model_detects_ignored_claims_of_leaving_executors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    true = claim_rules._apply_claim

    def take(txn: object, record: Executor, one: Claim, command: c.AdoptClaims) -> ClaimResult:
        if record.profile.status is ExecutorStatus.LEAVING:
            return ClaimResult.LOST
        return true(txn, record, one, command)  # type: ignore[arg-type]

    monkeypatch.setattr(claim_rules, "_apply_claim", take)
    assert _is_detected()


def _is_detected(*, are_sets_told: bool = False) -> bool:
    for seed in range(SEEDS):
        try:
            if RecoveryModel(seed, are_sets_told=are_sets_told).run():
                return True
        except AssertionError:
            return True
    return False
