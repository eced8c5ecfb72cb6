"""A field added in a newer storage format needs that format only if it is not at its default.

Log entries and snapshots have a format number, and a node writes a format only once all nodes can
read it. `readable` is the newest such format. Added fields are omitted at their defaults, so data
that an earlier release wrote (the fixtures) encodes to the same bytes as before. `state.image()`
copies a state into a comparable value.
"""

import pytest

from coordinator.core.model.policy import BalanceBy, BudgetScope, Policy
from coordinator.store import added_fields
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.compat.release import read_fixture
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy, state_without_executors
from tests.store.encoding import decode_entry, decode_snapshot


def test_released_entries_keep_their_bytes():
    for payloads in read_fixture("commands.msgpack.gz").values():
        for payload in payloads:
            assert FORMATS.encode(decode_entry(payload), readable=2) == payload


def test_released_snapshot_keeps_its_bytes():
    parts = read_fixture("snapshot.msgpack.gz")["parts"]
    assert list(encode_snapshot(decode_snapshot(parts).image())) == parts


# Each policy sets one added field.
ADDED_FIELDS = [
    ("mass_failure_hold_s", Policy(mass_failure_hold_s=None)),
    ("mass_failure_hold_s", Policy(mass_failure_hold_s=0.0)),
    ("balancer.by", balancer_policy(by=BalanceBy.COUNT)),
    ("balancer.budget_scope", balancer_policy(budget_scope=BudgetScope.ALL)),
]


@pytest.mark.parametrize(("field_path", "policy"), ADDED_FIELDS)
def test_a_non_default_value_needs_format_2(field_path, policy):
    command = cmd.set_policy(policy)
    for entry in (command, cmd.with_idempotency_key(command)):
        with pytest.raises(NotReadableYetError, match=f"policy.{field_path} needs format 2"):
            FORMATS.encode(entry, readable=1)
        written_format, decoded = FORMATS.decode(FORMATS.encode(entry, readable=2))
        assert (written_format, decoded) == (2, entry)
    # `limited_to` resets the fields that format 1 lacks.
    assert added_fields.limited_to(policy, readable=1) == Policy()


WATER_MARKS = balancer_policy(high_mark=0.75, low_mark=0.65)


def test_the_low_mark_needs_format_4():
    command = cmd.set_policy(WATER_MARKS)
    with pytest.raises(NotReadableYetError, match=r"policy\.balancer\.low_mark needs format 4"):
        FORMATS.encode(command, readable=3)
    assert FORMATS.decode(FORMATS.encode(command, readable=4)) == (4, command)
    assert added_fields.limited_to(WATER_MARKS, readable=3) == balancer_policy(high_mark=0.75)


@pytest.mark.parametrize("policy", [WATER_MARKS, *(policy for _, policy in ADDED_FIELDS)])
def test_a_non_default_value_survives_a_snapshot(policy):
    state = state_without_executors()
    apply_ok(state, cmd.set_policy(policy))
    assert decode_snapshot(encode_snapshot(state.image())).image() == state.image()
    # After a reset, the value remains only in the event log, from which undo can restore it.
    apply_ok(state, cmd.set_policy(Policy()))
    assert decode_snapshot(encode_snapshot(state.image())).image() == state.image()
