"""A field added in a newer storage format needs that format only if it is not at its default.

Log entries and snapshots have a format number, and a node writes a format only once all nodes can
read it. `readable` is the newest such format. Added fields are omitted at their defaults, so data
from a release (the fixtures) encodes to the same bytes as before.

The two fixtures hold encoded log entries and the parts of a snapshot. `state_without_executors()`
builds a state with one namespace, `NS`, and `state.image()` copies a state into a comparable value.
In the last test, each policy sets the one added field that `path` names.
"""

import pytest

from coordinator.core.commands import Once, SetPolicy
from coordinator.core.model.policy import BalanceBy, BalancerPolicy, BudgetScope, Policy
from coordinator.store import added_fields
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.compat.release import read_fixture
from tests.core.builders import apply_ok, state_without_executors
from tests.core.command_builders import NS
from tests.store.encoding import decode_snapshot


def test_released_entries_keep_their_bytes():
    for payloads in read_fixture("commands.msgpack.gz").values():
        assert [
            FORMATS.encode(FORMATS.decode(payload)[1], readable=2) for payload in payloads
        ] == payloads


def test_released_snapshot_keeps_its_bytes():
    parts = read_fixture("snapshot.msgpack.gz")["parts"]
    assert list(encode_snapshot(decode_snapshot(parts).image())) == parts


@pytest.mark.parametrize(
    ("path", "policy"),
    [
        ("mass_failure_hold_s", Policy(mass_failure_hold_s=None)),
        ("mass_failure_hold_s", Policy(mass_failure_hold_s=0.0)),
        ("balancer.by", Policy(balancer=BalancerPolicy(by=BalanceBy.COUNT))),
        ("balancer.budget_scope", Policy(balancer=BalancerPolicy(budget_scope=BudgetScope.ALL))),
    ],
)
def test_a_non_default_value_needs_format_2_and_survives_a_snapshot(path, policy):
    command = SetPolicy(namespace=NS, policy=policy, expected_version=None)
    # Without and with an idempotency key.
    for entry in (command, Once(key="k", digest="d", command=command)):
        with pytest.raises(NotReadableYetError, match=f"policy.{path} needs format 2"):
            FORMATS.encode(entry, readable=1)
        # `decode` returns the entry's format and the entry.
        assert FORMATS.decode(FORMATS.encode(entry, readable=2)) == (2, entry)
    # `limited_to` resets the fields that format 1 lacks.
    assert added_fields.limited_to(policy, readable=1) == Policy()
    state = state_without_executors()
    # The second change resets the policy. The value then remains only in the event log, for undo.
    for change in (command, SetPolicy(namespace=NS, policy=Policy(), expected_version=None)):
        apply_ok(state, change)
        assert decode_snapshot(encode_snapshot(state.image())).image() == state.image()
