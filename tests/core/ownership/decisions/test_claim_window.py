"""How the leader handles the claims in single heartbeats during a claim window.

A heartbeat claims the shards that its executor runs, and the highest epoch wins. It also lists, as
`last_held`, the shards that the executor stopped when its lease expired. Those wait in
`soft.claims`, and are granted as the window closes.

`validate_heartbeat` returns None if the lease can be renewed, a refusal, or the `RequiredAction`
that the leader must commit first. `rejected_claims` lists the reported shards that the renewal
leaves out. An outcome's `count` is the number of claims that were adopted.

Heartbeats are by default from e1-1, the first incarnation of e1. They are not from a new process
(`joining`), and are received at `NOW`, when the leader's term begins.

`CLAIM_WINDOW_S` is the default length of a window: one lease, plus 1 % for clock drift.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.ownership.decisions.claim_window import window_ends_at
from coordinator.core.ownership.trackers import claims as claims_module
from coordinator.core.ownership.trackers.claims import (
    CLAIM_BYTES_MAX,
    chunk_claims,
    highest_claim,
    rejected_claims,
)
from coordinator.core.state.claims import ClaimResult
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    close_claim_window,
    epoch_of,
    namespace_of,
    owners_by_key,
    state_with,
    state_without_executors,
)
from tests.core.command_builders import AT_MS
from tests.core.controller.recovery import CLAIM_WINDOW_S, heartbeat_with_report
from tests.core.controller_world import (
    LEASE_S,
    balance_status,
)
from tests.core.heartbeat_fields import with_fields
from tests.core.heartbeats import NOW, force_recovery, new_soft_state, reported_epochs

IMPOSSIBLE_EPOCH = 2**52
"""Higher than any cluster can have issued."""


def recovering_state(shards: int = 3, *, kind: NamespaceKind = NamespaceKind.FIXED) -> ClusterState:
    """An open claim window, the executors e1 and e2, and the unassigned shards "0", "1", ..."""
    state = state_without_executors(shards=shards, kind=kind, is_recovering=True)
    apply_ok(state, cmd.join("e1"))
    apply_ok(state, cmd.join("e2"))
    return state


def uncommitted_claim_keys(state: ClusterState, soft: SoftState, heartbeat: Heartbeat) -> list[str]:
    return [claim.key for claim in soft.claims.uncommitted(namespace_of(state), heartbeat)]


def window_length_s(state: ClusterState) -> float:
    window = namespace_of(state).info.window
    assert window is not None
    return window.lease_s


def commit_claims(state: ClusterState, soft: SoftState, heartbeat: Heartbeat) -> commands.Applied:
    """Commit the claims, as the leader does before it responds."""
    claims = tuple(soft.claims.uncommitted(namespace_of(state), heartbeat))
    command = replace(
        cmd.adopt_claims(heartbeat.executor, incarnation=heartbeat.body.incarnation), claims=claims
    )
    outcome = apply_ok(state, command)
    soft.record_claims(namespace_of(state), command, outcome, NOW)
    return outcome


@pytest.mark.parametrize("shards", [reported_epochs({"0": 7}), {}], ids=["one shard", "no shards"])
def test_an_unknown_incarnation_that_lists_its_shards_may_join_during_the_window(shards) -> None:
    state = recovering_state()
    heartbeat = heartbeat_with_report("unknown", shards=shards)
    verdict = validate_heartbeat(namespace_of(state), new_soft_state(state), heartbeat)
    assert verdict is RequiredAction.JOIN


def test_an_unknown_incarnation_is_refused_without_a_shard_list_or_after_the_window() -> None:
    state = recovering_state()
    namespace, soft = namespace_of(state), new_soft_state(state)
    without_list = validate_heartbeat(
        namespace, soft, heartbeat_with_report("unknown", shards=None)
    )
    assert isinstance(without_list, commands.Refused)
    assert without_list.cause == "expired"
    close_claim_window(state)
    heartbeat = heartbeat_with_report("unknown", shards=reported_epochs({"0": 7}))
    late = validate_heartbeat(namespace, soft, heartbeat)
    assert isinstance(late, commands.Refused)
    assert late.cause == "expired"


def test_a_longer_previous_lease_is_committed_before_the_response() -> None:
    state = recovering_state()
    namespace = namespace_of(state)
    soft = new_soft_state(state)
    # `lease_s` is the length of the lease that the executor got from the previous cluster.
    initial_window_s = window_length_s(state)
    heartbeat = heartbeat_with_report(lease_ttl_s=initial_window_s)
    assert validate_heartbeat(namespace, soft, heartbeat) is None
    # A process that is joining never had a lease, so its value is ignored.
    heartbeat = heartbeat_with_report(joining=True, lease_ttl_s=60.0)
    assert validate_heartbeat(namespace, soft, heartbeat) is None
    # A running executor's longer lease must be committed first, and extends the window.
    heartbeat = heartbeat_with_report(shards={}, lease_ttl_s=60.0)
    assert validate_heartbeat(namespace, soft, heartbeat) is RequiredAction.CLAIM
    apply_ok(state, replace(cmd.adopt_claims("e1"), lease_s=60.0))
    assert window_length_s(state) == 60.0
    assert validate_heartbeat(namespace, soft, heartbeat) is None
    # A shorter one does not shorten it again.
    apply_ok(state, replace(cmd.adopt_claims("e2"), lease_s=30.0))
    assert window_length_s(state) == 60.0
    assert window_ends_at(namespace, soft, NOW) == pytest.approx(NOW + 60.6)  # plus 1 %
    # After the window, reported leases no longer matter.
    close_claim_window(state)
    assert validate_heartbeat(namespace, soft, with_fields(heartbeat, lease_ttl_s=90.0)) is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"shards": reported_epochs({"0": 7, "1": 9}), "last_held": {"2": 8}}, 9),
        ({"last_held": {"2": 8}}, 8),
        ({"shards": None}, 0),
        ({"joining": True, "shards": reported_epochs({"0": 7})}, None),
    ],
    ids=["running", "last held", "no shard list", "a new process claims nothing"],
)
def test_the_highest_claim_is_the_highest_epoch_that_a_heartbeat_reports(fields, expected) -> None:
    assert highest_claim(heartbeat_with_report(**fields)) == expected


def test_a_heartbeat_is_acknowledged_only_after_its_claims_are_adopted() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    heartbeat = heartbeat_with_report(shards=reported_epochs({"0": 7, "1": 8}))
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is RequiredAction.CLAIM
    assert commit_claims(state, soft, heartbeat).count == 2
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is None
    assert soft.claims.totals[ClaimResult.ADOPTED] == 2


def test_an_adopted_shard_gets_a_higher_epoch_than_was_claimed() -> None:
    state = recovering_state()
    heartbeat = heartbeat_with_report(shards=reported_epochs({"0": 7}))

    commit_claims(state, new_soft_state(state), heartbeat)

    assert epoch_of(state, "0") > 7


def test_a_rejected_claim_is_counted_and_not_proposed_again() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    commit_claims(state, soft, heartbeat_with_report("e2", shards=reported_epochs({"0": 9})))
    heartbeat = heartbeat_with_report(shards=reported_epochs({"0": 7, "unknown-shard": 7}))
    assert uncommitted_claim_keys(state, soft, heartbeat) == ["0", "unknown-shard"]
    assert commit_claims(state, soft, heartbeat).count == 0
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is None
    # "0" lost to the higher epoch of e2, and "unknown-shard" does not exist.
    assert soft.claims.totals[ClaimResult.LOST] == 1
    assert soft.claims.totals[ClaimResult.REFUSED] == 1


def test_rejected_claims_are_not_renewed_during_the_window() -> None:
    state = recovering_state()
    namespace = namespace_of(state)
    soft = new_soft_state(state)
    commit_claims(state, soft, heartbeat_with_report("e2", shards=reported_epochs({"0": 9})))
    heartbeat = heartbeat_with_report(shards=reported_epochs({"0": 7, "1": 7, "unknown-shard": 7}))
    commit_claims(state, soft, heartbeat)
    assert rejected_claims(namespace, heartbeat) == ["0", "unknown-shard"]
    winner = heartbeat_with_report("e2", shards=reported_epochs({"0": 9}))
    assert rejected_claims(namespace, winner) == []
    close_claim_window(state)
    assert rejected_claims(namespace, heartbeat) == []


def test_a_heartbeat_is_acknowledged_although_it_has_more_rejected_claims_than_are_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader remembers `REJECTIONS_MAX` rejected claims, so as not to propose them again."""
    monkeypatch.setattr(claims_module, "REJECTIONS_MAX", 1)
    state = recovering_state()
    soft = new_soft_state(state)
    heartbeat = heartbeat_with_report(
        shards=reported_epochs({"unknown-shard": 7, "other-unknown-shard": 7})
    )
    commit_claims(state, soft, heartbeat)
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is None


def test_claims_beyond_the_shard_limit_do_not_block_others() -> None:
    state = recovering_state(shards=0, kind=NamespaceKind.OPEN)
    apply_ok(state, cmd.set_policy(Policy(max_shards=1)))
    soft = new_soft_state(state)
    heartbeat = heartbeat_with_report(shards=reported_epochs({"a": 7, "b": 7}))
    assert commit_claims(state, soft, heartbeat).count == 1
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is None
    assert list(namespace_of(state).shards) == ["a"]


def test_an_impossibly_high_epoch_is_refused_only_during_the_window() -> None:
    state = recovering_state()
    namespace, soft = namespace_of(state), new_soft_state(state)
    heartbeat = heartbeat_with_report(shards=reported_epochs({"0": IMPOSSIBLE_EPOCH}))
    verdict = validate_heartbeat(namespace, soft, heartbeat)
    assert isinstance(verdict, commands.Refused)
    assert verdict.reason is Reason.INVALID
    close_claim_window(state)
    assert validate_heartbeat(namespace, soft, heartbeat) is None


def test_an_incarnation_that_waits_for_the_previous_ones_lease_has_no_claims_to_commit() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    commit_claims(state, soft, heartbeat_with_report(shards=reported_epochs({"0": 7})))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    heartbeat = heartbeat_with_report(incarnation="e1-2", shards=reported_epochs({"0": 7}))
    assert validate_heartbeat(namespace_of(state), soft, heartbeat) is None


# Last held shards.


def record_last_held(
    state: ClusterState, soft: SoftState, executor: str, *, epochs: dict[str, int]
) -> None:
    heartbeat = heartbeat_with_report(executor, last_held=epochs)
    assert record_heartbeat(namespace_of(state), soft, heartbeat)


def test_the_highest_last_held_epoch_wins_and_an_impossible_one_is_ignored() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", epochs={"0": 7, "1": 9})
    record_last_held(state, soft, "e2", epochs={"0": 8, "1": 8, "2": IMPOSSIBLE_EPOCH})
    waiting = soft.claims.waiting(namespace_of(state))
    assert waiting == {"e1": [Claim("1", 9)], "e2": [Claim("0", 8)]}


def test_last_held_claims_are_skipped_for_owned_shards_and_ineligible_executors() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", epochs={"0": 7, "1": 7})
    record_last_held(state, soft, "e2", epochs={"2": 7})
    commit_claims(state, soft, heartbeat_with_report("e2", shards=reported_epochs({"0": 8})))
    apply_ok(state, cmd.announce_leaving("e2"))
    assert soft.claims.waiting(namespace_of(state)) == {"e1": [Claim("1", 7)]}
    apply_ok(state, cmd.evict("e1"))
    assert soft.claims.waiting(namespace_of(state)) == {}


def test_last_held_claims_for_owned_or_unknown_shards_are_not_stored() -> None:
    state = recovering_state()
    soft = new_soft_state(state)
    commit_claims(state, soft, heartbeat_with_report("e2", shards=reported_epochs({"0": 8})))
    record_last_held(state, soft, "e1", epochs={"0": 7, "unknown-shard": 7})
    assert soft.claims.last_held == {}


def test_last_held_claims_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims_module, "SHARDS_MAX", 1)
    state = recovering_state()
    soft = new_soft_state(state)
    record_last_held(state, soft, "e1", epochs={"0": 7, "1": 7})
    assert list(soft.claims.last_held) == ["0"]


def test_the_window_closes_after_last_held_claims_are_applied() -> None:
    state = recovering_state()
    namespace = namespace_of(state)
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace, NOW)
    for name in ("e1", "e2"):
        assert record_heartbeat(
            namespace, soft, heartbeat_with_report(name, received_at=NOW + 5, last_held={"0": 7})
        )
    # Nothing happens before the window ends.
    assert controller.step(state, NOW + CLAIM_WINDOW_S - 0.1, AT_MS).commands == ()
    # Then the claims are proposed, repeatedly until their outcome is known.
    end = NOW + CLAIM_WINDOW_S + 0.01
    (command,) = controller.step(state, end, AT_MS).commands
    assert isinstance(command, commands.AdoptClaims)
    controller.record_outcome(command, None, state, end)  # the outcome is unknown
    assert controller.step(state, end, AT_MS).commands == (command,)
    controller.record_outcome(command, state.apply(command), state, end)
    # Only then does the window close.
    (last,) = controller.step(state, end, AT_MS).commands
    assert isinstance(last, commands.CloseWindow)
    controller.record_outcome(last, state.apply(last), state, end)
    # Both executors claimed the same epoch, and only one of them gets the shard.
    assert owners_by_key(state)["0"] == "e1"
    assert window_ends_at(namespace, soft, end) is None
    assert soft.claims.last_held == {}
    # Balancing that is not urgent starts only at `tuning_from`, once fresh loads have arrived.
    assert soft.balancer.tuning_from > end + LEASE_S


def test_a_window_that_opens_during_a_term_counts_from_when_the_leader_first_sees_it() -> None:
    state = state_with(executors=1, shards=1)
    soft = new_soft_state(state)
    assert window_ends_at(namespace_of(state), soft, NOW) is None

    force_recovery(state)  # opens a window

    first_seen_at = NOW + 50
    ends_at = window_ends_at(namespace_of(state), soft, first_seen_at)
    assert ends_at == pytest.approx(first_seen_at + CLAIM_WINDOW_S)


def test_a_leader_stall_extends_an_open_window() -> None:
    state = recovering_state()
    soft = new_soft_state(state)

    soft.claims.add_pause(gap_s=2)

    ends_at = window_ends_at(namespace_of(state), soft, NOW + 10)
    assert ends_at == pytest.approx(NOW + CLAIM_WINDOW_S + 2)


def test_a_stall_or_a_second_close_after_the_window_has_closed_raises_no_error() -> None:
    claims = new_soft_state(recovering_state()).claims
    claims.close()

    claims.add_pause(gap_s=2)
    claims.close()


def test_balancing_is_skipped_during_the_window() -> None:
    state = recovering_state()
    status = balance_status(namespace_of(state), new_soft_state(state), NOW, AT_MS)
    assert status.skipped == "recovering"


# Limits on claims.


def test_a_large_report_takes_commands_of_bounded_size() -> None:
    claims = [Claim(f"shard-{number:06}", 7) for number in range(5_000)]
    chunks = list(chunk_claims(claims))
    assert [claim for chunk in chunks for claim in chunk] == claims
    bytes_per_claim = 4 * len("shard-000000") + 16  # at most 4 per character, and 16 per record
    assert max(map(len, chunks)) * bytes_per_claim <= CLAIM_BYTES_MAX
    assert len(chunks) == 10  # 512 claims of 64 bytes fit in the limit of 32 KiB
    assert list(chunk_claims([])) == []


def test_an_unregistered_executor_has_no_claims_to_commit() -> None:
    state = recovering_state()
    heartbeat = heartbeat_with_report("unknown", shards=reported_epochs({"0": 7}))

    assert uncommitted_claim_keys(state, new_soft_state(state), heartbeat) == []
