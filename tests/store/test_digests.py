"""Nodes detect a diverged replica by comparing digests (hashes) of their state.

In each round, all nodes hash their state at the same log entry, the marker. A digest has two
hashes: `records` covers what ownership depends on, and `history` covers the rest.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.planner import run_to_completion
from coordinator.store.codec import FORMATS
from coordinator.store.digests import Comparison, Digest, Report, compute_digest
from coordinator.store.store import StateMachine, digest_marker
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, state_with
from tests.core.command_builders import NS

VOTERS = ("n1", "n2", "n3")
# Three digests that differ only in `records`.
A, B, C = (Digest(records, "history") for records in "abc")


def digest_of(image):
    return run_to_completion(compute_digest(image))


def test_digest_of_a_view_ignores_later_changes():
    """`image()` copies a state at once, and `view()` reads the same content lazily."""
    state = state_with(executors=3, shards=12)
    expected, view = digest_of(state.image()), state.view()
    apply_ok(state, cmd.pin("0", "e1"))
    assert digest_of(view) == expected
    assert digest_of(state.view()) != expected


def test_history_is_hashed_apart_from_records():
    image = state_with(executors=3, shards=12).image()
    (namespace,), full = image.namespaces, digest_of(image)
    # History is the events, the past owners (`tenures`) and the idempotency table (`once`).
    for changed in (
        replace(image, namespaces=(replace(namespace, events=namespace.events[::-1]),)),
        replace(image, namespaces=(replace(namespace, tenures=namespace.tenures[1:]),)),
        replace(image, once=(("key", "request", commands.Applied()),)),
    ):
        assert digest_of(changed).records == full.records
        assert digest_of(changed).history != full.history
    without_one_shard = replace(
        image, namespaces=(replace(namespace, shards=namespace.shards[1:]),)
    )
    assert digest_of(without_one_shard).records != full.records


def test_digest_covers_the_reason_of_a_stored_refusal_but_not_its_wording():
    image = state_with(executors=3, shards=12).image()

    def digest_with_refusal(reason, wording):
        stored_outcome = ("key", "request", commands.Refused(reason, wording))
        return digest_of(replace(image, once=(stored_outcome,)))

    original = digest_with_refusal(Reason.CONFLICT, "old wording")
    assert digest_with_refusal(Reason.CONFLICT, "new wording") == original
    assert digest_with_refusal(Reason.INVALID, "old wording") != original


def test_a_marker_fits_the_oldest_log_format_starts_a_round_and_changes_nothing():
    started_rounds = []
    machine = StateMachine()
    machine.state = state_with(executors=3, shards=12)
    machine.on_marker = started_rounds.append
    before = machine.state.image()
    log_index = 7
    machine.apply(log_index, FORMATS.encode(digest_marker("label"), readable=1))
    # A marker is a ResumeBalancer with an empty namespace name. This ordinary one starts no round.
    resume = commands.ResumeBalancer(namespace=NS, reason="label")
    machine.apply(log_index + 1, FORMATS.encode(resume, readable=1))
    assert started_rounds == [f"{log_index}-label"]
    assert machine.state.image() == before


# Comparing digests. `Comparison("n1")` holds what node n1 concludes from the reports of a round.
# If its own digest differs from that of a majority, n1 is outvoted and stops serving.


def run_round(comparison, cluster_id="first", outvoted=(), **digests):
    """Run a round with these digests by node. `outvoted` nodes had already stopped serving."""
    comparison.begin("round", cluster_id)
    reports = {name: Report(digest, name in outvoted) for name, digest in digests.items()}
    comparison.add(reports, VOTERS)
    return comparison


@pytest.mark.parametrize(
    ("digests", "nodes_unlike_n1", "is_n1_outvoted"),
    [
        ({"n1": A, "n2": A, "n3": A}, [], False),
        ({"n1": A, "n2": A, "n3": B}, ["n3"], False),
        ({"n1": A, "n2": B, "n3": B}, ["n2", "n3"], True),
        ({"n1": A, "n2": B, "n3": C}, ["n2", "n3"], False),
        ({"n1": A, "n2": B}, ["n2"], False),
        ({"n1": A, "n2": B, "learner": B}, ["learner", "n2"], False),  # a learner is not a voter
        ({"n2": B, "n3": B}, [], False),  # n1 has no digest of its own yet
    ],
)
def test_only_a_majority_of_voters_outvotes(digests, nodes_unlike_n1, is_n1_outvoted):
    comparison = run_round(Comparison("n1"), **digests)
    assert (comparison.differing, comparison.is_outvoted) == (nodes_unlike_n1, is_n1_outvoted)


@pytest.mark.parametrize(
    ("digests", "is_decided"),
    [
        ({"n1": A, "n2": A}, True),
        ({"n1": A, "n2": B, "n3": C}, True),
        ({"n1": A, "n2": B}, False),
        ({"n1": A, "n2": B, "learner": A}, False),
        ({"n2": B, "n3": B}, False),
    ],
)
def test_a_round_is_decided_by_a_majority_or_by_all_voters(digests, is_decided):
    decided_before = run_round(Comparison("n1"), n1=A, n2=A, n3=A)
    assert run_round(decided_before, **digests).is_decided == is_decided


def test_an_outvoted_node_stays_outvoted_until_it_agrees_with_a_majority():
    comparison = run_round(Comparison("n1"), n1=A, n2=B, n3=B)
    assert run_round(comparison, n1=A, n2=B).is_outvoted
    assert not run_round(comparison, n1=B, n2=B).is_outvoted


def test_a_differing_peer_is_remembered_for_one_round_in_which_it_does_not_report():
    comparison = run_round(Comparison("n1"), n1=A, n2=A, n3=B)
    assert run_round(comparison, n1=A, n2=A).differing == ["n3"]
    assert run_round(comparison, n1=A, n2=A).differing == []


def test_recovery_waits_until_the_differing_node_is_out_of_service_and_happens_once():
    """If nodes served different records, a recovery makes clients start over under a new id."""
    comparison = Comparison("n1")
    run_round(comparison, n1=A, n2=B, n3=C)
    assert not comparison.needs_recovery(cluster_id="first")  # there is no majority
    run_round(comparison, n1=A, n2=A, n3=C)
    assert not comparison.needs_recovery(cluster_id="first")  # n3 still serves
    run_round(comparison, outvoted=["n3"], n1=A, n2=A, n3=C)
    assert comparison.needs_recovery(cluster_id="first")
    # The recovery changes the cluster id from "first" to "second".
    assert not comparison.needs_recovery(cluster_id="second")
    run_round(comparison, cluster_id="second", outvoted=["n3"], n1=A, n2=A, n3=C)
    assert not comparison.needs_recovery(cluster_id="second")


def test_a_difference_only_in_history_needs_no_recovery():
    comparison, other = Comparison("n1"), replace(A, history="other")
    run_round(comparison, n1=A, n2=A, n3=other)
    run_round(comparison, outvoted=["n3"], n1=A, n2=A, n3=other)
    assert not comparison.needs_recovery(cluster_id="first")
