"""An operator's park can expire, and can create its shard. Shard "0" runs on e1."""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.formats import ACTION_DETAILS_FORMAT
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Fate, ShardState
from coordinator.core.model.types import NamespaceKind, TargetKind
from coordinator.core.moves.decisions.deadlines import plan_action_expiry
from coordinator.core.state.routing import changes_after
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    epoch_of,
    expect_refusal,
    last_event,
    namespace_of,
    shard_record,
    state_with,
)
from tests.core.command_builders import AT_MS, NS
from tests.store.encoding import decode_snapshot

END_MS = AT_MS + 60_000


@pytest.fixture
def state():
    return state_with(executors=1, shards=1, kind=NamespaceKind.OPEN)


def park(key="0", **options):
    return commands.ParkShard(namespace=NS, key=key, note="why", by="ops", at_ms=AT_MS, **options)


def expire(*keys, at_ms):
    return commands.ExpireActions(namespace=NS, at_ms=at_ms, parks=keys)


def undo_last(state, at_ms=AT_MS):
    return commands.UndoAction(
        namespace=NS, event=last_event(state).id, reason="", by="", at_ms=at_ms
    )


def ends(state):
    return namespace_of(state).park_ends


def auto_park(state):
    apply_ok(state, cmd.acknowledge("e1", failed=[("0", epoch_of(state, "0"))]))
    apply_ok(state, commands.ParkPoison(namespace=NS, key="0", strikes=1, note="why", at_ms=0))


def test_a_missing_key_is_parked_only_on_request_and_is_then_temporary(state):
    assert expect_refusal(state, park("new")).reason is Reason.SHARD_NOT_FOUND
    assert apply_ok(state, park("new", creates=True)).created
    assert shard_record(state, "new").state is ShardState.PARKED
    assert not apply_ok(state, park("0", creates=True)).created
    assert [*namespace_of(state).temporary] == ["new"]


@pytest.mark.parametrize(
    ("kind", "reason"),
    [(NamespaceKind.FIXED, Reason.SHARD_NOT_FOUND), (NamespaceKind.OPEN, Reason.QUOTA_EXCEEDED)],
)
def test_a_park_creates_no_shard_in_a_fixed_or_full_namespace(kind, reason):
    state = state_with(executors=1, shards=1, kind=kind, policy=Policy(max_shards=1))
    assert expect_refusal(state, park("new", creates=True)).reason is reason


def test_the_leader_ends_a_park_when_it_expires(state):
    apply_ok(state, park("new", creates=True, until_ms=END_MS))
    assert plan_action_expiry(namespace_of(state), END_MS - 1) == []
    (command,) = plan_action_expiry(namespace_of(state), END_MS)
    assert apply_ok(state, command).count == 1
    assert "new" in namespace_of(state).placeable
    assert "new" in namespace_of(state).temporary
    event = last_event(state)
    assert (event.kind, event.cause, event.reason) == (EventKind.SHARD_UNPARKED, "expired", "why")
    assert not ends(state)


def test_a_park_that_expires_during_its_stop_lets_that_end_first(state):
    apply_ok(state, park(until_ms=END_MS))
    apply_ok(state, expire("0", at_ms=END_MS))
    assert shard_record(state, "0").state is ShardState.RELEASING
    acknowledge_release(state, "0")
    assert shard_record(state, "0").state is ShardState.VACANT


def test_a_pin_and_a_park_can_expire_together(state):
    pin = commands.PinShard(namespace=NS, key="0", executor="e1", note="", until_ms=END_MS)
    apply_ok(state, pin)
    apply_ok(state, park(until_ms=END_MS))
    assert apply_ok(state, expire("0", at_ms=END_MS)).count == 2
    assert (shard_record(state, "0").pin, shard_record(state, "0").fate) == (None, None)


@pytest.mark.parametrize("until_ms", [None, END_MS + 1])
def test_a_repeated_park_replaces_the_expiry_even_if_that_was_already_planned(state, until_ms):
    apply_ok(state, park(until_ms=END_MS))
    apply_ok(state, park(until_ms=until_ms))
    assert apply_ok(state, expire("0", "missing", at_ms=END_MS)).count == 0
    assert ends(state).get("0") == until_ms


@pytest.mark.parametrize("kind", [commands.UnparkShard, commands.RetireShard])
def test_an_expiry_ends_with_its_park(state, kind):
    apply_ok(state, park(until_ms=END_MS))
    acknowledge_release(state, "0")
    apply_ok(state, kind(namespace=NS, key="0"))
    assert not ends(state)


def test_only_an_operators_park_gets_an_expiry_and_routers_learn_of_the_change(state):
    auto_park(state)
    apply_ok(state, park(until_ms=END_MS))
    assert not ends(state)
    assert changes_after(namespace_of(state), None).parked == {"0": "automatic"}
    revision = namespace_of(state).revision
    apply_ok(state, park(until_ms=END_MS, replaces_auto_park=True))
    assert ends(state) == {"0": END_MS}
    assert changes_after(namespace_of(state), revision).parked == {"0": "operator"}


@pytest.mark.parametrize("first_ms", [None, END_MS])
def test_an_undo_restores_the_former_expiry(state, first_ms):
    apply_ok(state, park(until_ms=first_ms))
    apply_ok(state, park(until_ms=END_MS + 1))
    apply_ok(state, undo_last(state))
    assert (shard_record(state, "0").fate, ends(state).get("0")) == (Fate.PARKED, first_ms)


def test_the_undo_of_an_extension_ends_a_park_that_would_be_over(state):
    apply_ok(state, park(until_ms=END_MS))
    apply_ok(state, park())
    apply_ok(state, undo_last(state, at_ms=END_MS))
    assert shard_record(state, "0").fate is None


def test_the_undo_of_an_unpark_restores_the_expiry_unless_that_has_passed(state):
    apply_ok(state, park(until_ms=END_MS))
    apply_ok(state, commands.UnparkShard(namespace=NS, key="0"))
    assert "over by now" in expect_refusal(state, undo_last(state, at_ms=END_MS)).detail
    apply_ok(state, undo_last(state))
    assert ends(state) == {"0": END_MS}


def test_an_import_sets_the_expiry_and_skips_a_park_that_is_over(state):
    auto_park(state)
    row = commands.ImportedShard(key="0", park_note="why", park_until_ms=END_MS)
    apply_ok(state, cmd.import_shards(row, replace(row, key="over", park_until_ms=AT_MS)))
    assert ends(state) == {"0": END_MS}
    assert shard_record(state, "over").fate is None


def test_a_snapshot_keeps_the_expiry(state):
    apply_ok(state, park())
    apply_ok(state, park(until_ms=END_MS))
    assert decode_snapshot(encode_snapshot(state.image())).image() == state.image()


@pytest.mark.parametrize("options", [{"creates": True}, {"until_ms": END_MS}])
def test_only_a_park_with_options_needs_format_9(options):
    assert FORMATS.decode(FORMATS.encode(park(), 8))[0] == 1
    with pytest.raises(NotReadableYetError, match="needs format 9"):
        FORMATS.encode(park(**options), 8)


@pytest.mark.parametrize("until_ms", [None, END_MS])
def test_a_repeated_park_replaces_the_reason_and_the_author_until_it_is_undone(state, until_ms):
    state.format = ACTION_DETAILS_FORMAT
    apply_ok(state, park())
    apply_ok(state, replace(park(until_ms=until_ms), note="audit", by="eve"))
    assert (shard_record(state, "0").note, last_event(state).until_ms) == ("audit", until_ms)
    restored = decode_snapshot(encode_snapshot(state.image()))
    assert namespace_of(restored).park_authors == {"0": "eve"}
    assert last_event(restored).until_ms == until_ms
    apply_ok(state, undo_last(state))
    assert (shard_record(state, "0").note, ends(state)) == ("why", {})
    apply_ok(state, replace(park(until_ms=END_MS), note=""))
    assert shard_record(state, "0").note == "why"
    apply_ok(state, commands.UnparkShard(namespace=NS, key="0"))
    assert namespace_of(state).park_authors == {}


@pytest.mark.parametrize("has_details", [False, True])
def test_only_the_new_format_changes_what_a_repeated_action_records(state, has_details):
    state.format = ACTION_DETAILS_FORMAT - (not has_details)
    target = {"namespace": NS, "kind": TargetKind.HOST, "target": "h", "at_ms": AT_MS}
    drain = commands.StartDrain(**target, id="d", reason="why", by="ops")
    cordon = commands.StartCordon(**target, reason="why", by="ops")
    again = {"until_ms": END_MS, "by": "eve"}
    for first, changes in [
        (park(), {"note": "audit"}),
        (drain, {"reason": "audit", "replaces_expiry": True}),
        (cordon, {"reason": "audit", "replaces_expiry": True}),
    ]:
        apply_ok(state, first)
        apply_ok(state, replace(first, **again, **changes))
        assert last_event(state).until_ms == (END_MS if has_details else None)
    namespace = namespace_of(state)
    actions = [*namespace.drains.values(), *namespace.cordons.values()]
    reason, by = ("audit", "eve") if has_details else ("why", "ops")
    assert {(action.reason, action.by) for action in actions} == {(reason, by)}
    assert shard_record(state, "0").note == reason
    assert namespace.park_authors == ({"0": by} if has_details else {})


def test_the_reason_for_undoing_a_repeat_does_not_become_that_of_the_action(state):
    state.format = ACTION_DETAILS_FORMAT
    target = {"namespace": NS, "kind": TargetKind.HOST, "target": "h", "at_ms": AT_MS}
    again = {"reason": "audit", "by": "eve", "replaces_expiry": True}
    for first, changes in [
        (park(), {"note": "audit"}),
        (commands.StartDrain(**target, id="d", reason="why", by="ops"), again),
        (commands.StartCordon(**target, reason="why", by="ops"), again),
    ]:
        apply_ok(state, first)
        apply_ok(state, replace(first, until_ms=END_MS, **changes))
        apply_ok(state, replace(undo_last(state), reason="a mistake", by="eve"))
        assert last_event(state).reason == "a mistake"
    namespace = namespace_of(state)
    actions = [*namespace.drains.values(), *namespace.cordons.values()]
    assert [(one.reason, one.by, one.until_ms) for one in actions] == [("why", "ops", None)] * 2
    assert (shard_record(state, "0").note, ends(state)) == ("why", {})


def test_a_repeat_that_only_added_a_reason_can_be_undone(state):
    state.format = ACTION_DETAILS_FORMAT
    apply_ok(state, replace(park(), note=""))
    apply_ok(state, park())
    apply_ok(state, undo_last(state))
    assert (shard_record(state, "0").fate, shard_record(state, "0").note) == (Fate.PARKED, "")
