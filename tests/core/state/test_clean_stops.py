"""An assignment follows a clean stop only if the owner just before it has confirmed one.

Shard "0" begins on e1. `follows_clean_stop` is what its present assignment tells its owner.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.events import StopFailure
from coordinator.core.model.types import CloseCause, NamespaceKind
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    abort_handoff,
    acknowledge_release,
    apply_ok,
    assign_shards,
    close_claim_window,
    epoch_of,
    expect_refusal,
    finish_overdue_release,
    leave_for_restart,
    mark_release_overdue,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
)
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, NS
from tests.store.encoding import decode_snapshot


@pytest.fixture
def state():
    return state_with(executors=3, shards=1, kind=NamespaceKind.OPEN)


def follows_clean_stop(state):
    assert shard_record(state, "0").executor is not None
    return namespace_of(state).clean_stops.precedes("0", epoch_of(state, "0"))


def confirm(state, *, releases=False):
    claims = [("0", epoch_of(state, "0"))]
    owner = shard_record(state, "0").executor
    apply_ok(state, cmd.acknowledge(owner, clean_stops=claims, released=claims * releases))


def hand_over_cleanly(state, target="e2"):
    start_handoff(state, "0", target=target)
    confirm(state, releases=True)
    assert follows_clean_stop(state)


def leave_cleanly(state):
    """Leave the shard vacant, after a confirmed stop."""
    confirm(state)
    apply_ok(state, cmd.close_incarnation("e1", cause=CloseCause.LEFT))


def test_a_first_assignment_follows_no_clean_stop(state):
    assert not follows_clean_stop(state)


def test_each_confirmed_handoff_is_clean(state):
    for target in ("e2", "e3", "e1"):
        hand_over_cleanly(state, target)


def test_a_confirmation_neither_releases_the_shard_nor_describes_its_own_epoch(state):
    confirm(state)
    assert shard_record(state, "0").executor == "e1"
    assert not follows_clean_stop(state)


def test_a_confirmation_concerns_only_its_shard(state):
    hand_over_cleanly(state)
    apply_ok(state, cmd.declare_shards("other"))
    assign_shards(state, ("other", "e2"))
    assert follows_clean_stop(state)
    assert not namespace_of(state).clean_stops.precedes("other", epoch_of(state, "other"))


def test_a_confirmation_lasts_while_the_shard_is_vacant_or_parked(state):
    leave_cleanly(state)
    apply_ok(state, commands.ParkShard(namespace=NS, key="0", note=""))
    apply_ok(state, commands.UnparkShard(namespace=NS, key="0"))
    assign_shards(state, ("0", "e2"))
    assert follows_clean_stop(state)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_an_announced_restart_is_clean_only_with_a_confirmation(state, is_confirmed):
    if is_confirmed:
        confirm(state)
    leave_for_restart(state, "e1")
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert follows_clean_stop(state) is is_confirmed


def release_without_confirming(state):
    start_handoff(state, "0", target="e3")
    acknowledge_release(state, "0")


def fail_to_start(state):
    apply_ok(state, cmd.acknowledge("e2", failed=[("0", epoch_of(state, "0"))]))
    assign_shards(state, ("0", "e3"))


def expire(state):
    apply_ok(state, cmd.close_incarnation("e2", new_owners=[("0", "e3")]))


def deregister(state):
    apply_ok(state, cmd.close_incarnation("e2", cause=CloseCause.LEFT))
    assign_shards(state, ("0", "e3"))


def crash_and_restart(state):
    apply_ok(state, cmd.join("e2", incarnation="e2-2", predecessor_dead="e2-1"))


def withdraw_a_move(state):
    start_handoff(state, "0", target="e3")
    abort_handoff(state, "0")


def never_release(state):
    start_handoff(state, "0", target="e3")
    mark_release_overdue(state, "0")
    finish_overdue_release(state, "0")


def confirm_when_overdue(state):
    start_handoff(state, "0", target="e3")
    mark_release_overdue(state, "0")
    confirm(state, releases=True)


def confirm_when_evicted(state):
    apply_ok(state, cmd.evict("e2"))
    expect_refusal(state, cmd.acknowledge("e2", clean_stops=[("0", epoch_of(state, "0"))]))
    expire(state)


def confirm_for_the_predecessor(state):
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    claims = [("0", epoch_of(state, "0"))]
    apply_ok(state, cmd.acknowledge("e2", incarnation="e2-2", clean_stops=claims))
    apply_ok(state, cmd.inherit_shards("e2"))


def confirm_as_another_executor(state):
    apply_ok(state, cmd.acknowledge("e3", clean_stops=[("0", epoch_of(state, "0")), ("none", 1)]))
    expire(state)


def confirm_an_earlier_epoch(state):
    apply_ok(state, cmd.acknowledge("e2", clean_stops=[("0", epoch_of(state, "0") - 1)]))
    expire(state)


def confirm_and_report_a_failure(state):
    confirm(state)
    stops = (commands.FailedStop("0", epoch_of(state, "0"), StopFailure.ERROR),)
    apply_ok(state, commands.RecordFailedStops(namespace=NS, executor="e2", stops=stops, at_ms=1))
    deregister(state)


def end_and_create_again(state):
    apply_ok(state, commands.RetireShard(namespace=NS, key="0"))
    confirm(state, releases=True)
    apply_ok(state, cmd.declare_shards("0"))
    assign_shards(state, ("0", "e3"))


@pytest.mark.parametrize(
    "end_assignment",
    [
        release_without_confirming,
        fail_to_start,
        expire,
        deregister,
        crash_and_restart,
        withdraw_a_move,
        never_release,
        confirm_when_overdue,
        confirm_when_evicted,
        confirm_for_the_predecessor,
        confirm_as_another_executor,
        confirm_an_earlier_epoch,
        confirm_and_report_a_failure,
        end_and_create_again,
    ],
)
def test_any_other_end_is_not_clean_although_the_stop_before_it_was(state, end_assignment):
    hand_over_cleanly(state)
    epoch = epoch_of(state, "0")
    end_assignment(state)
    assert epoch_of(state, "0") > epoch
    assert not follows_clean_stop(state)


RECOVERY = commands.RecoverCluster(cluster_id="new", epoch_base=10_000, at_ms=AT_MS)
RESTORE = commands.BeginRestore(
    namespace=NS,
    kind=NamespaceKind.OPEN,
    shard_count=0,
    policy=DEFAULT_POLICY,
    pause=None,
    by="",
    at_ms=AT_MS,
)


@pytest.mark.parametrize(
    "command",
    [
        RECOVERY,
        RESTORE,
        commands.ForgetCleanStops(namespace=NS),
        cmd.import_shards(commands.ImportedShard(key="0", executor="e2")),
    ],
    ids=lambda command: type(command).__name__,
)
def test_a_confirmation_is_dropped_if_the_shard_may_have_run_since(state, command):
    apply_ok(state, cmd.declare_shards("other"))
    assign_shards(state, ("other", "e3"))  # so that the namespace stays in service
    leave_cleanly(state)
    apply_ok(state, command)
    close_claim_window(state)
    assign_shards(state, ("0", "e2"))
    assert not follows_clean_stop(state)


def test_a_confirmation_in_a_claim_window_does_not_count(state):
    apply_ok(state, RECOVERY)
    leave_cleanly(state)
    close_claim_window(state)
    assign_shards(state, ("0", "e2"))
    assert not follows_clean_stop(state)


def test_a_snapshot_keeps_the_confirmations(state):
    hand_over_cleanly(state)
    assert follows_clean_stop(decode_snapshot(encode_snapshot(state.image())))


def test_only_an_acknowledgement_with_confirmations_needs_format_9():
    claims = [("0", 7)]
    assert FORMATS.decode(FORMATS.encode(cmd.acknowledge("e1", released=claims), 8))[0] == 1
    with pytest.raises(NotReadableYetError, match="clean_stops needs format 9"):
        FORMATS.encode(cmd.acknowledge("e1", clean_stops=claims), 8)
