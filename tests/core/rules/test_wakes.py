"""An idle end is final only once its owner confirms it, and may leave a wake.

The shard "k" was created by a lookup, and e1 owns it. A key is *asleep* if it has a wake and no
shard.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.formats import KEPT_WAKES_FORMAT
from coordinator.core.model.jobs import JOBS_MAX, JobRecord
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import Claim, NamespaceKind
from coordinator.core.model.wakes import Wake
from coordinator.core.queries.conditions.wakes import wake_late_s
from coordinator.core.rules import wakes as wake_rules
from coordinator.store.codec import FORMATS, NotReadableYetError, encode_snapshot
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    assign_shards,
    epoch_of,
    namespace_of,
    shard_record,
    state_with,
)
from tests.core.command_builders import AT_MS, NS
from tests.store.encoding import decode_snapshot

LATER_MS = AT_MS + 60_000
POLICY = Policy(idle_shard_ttl_s=60.0)
JOBS = (JobRecord("bill", LATER_MS),)


def start(state, *keys, **fields):
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=keys, are_temporary=True, **fields))
    assign_shards(state, *((key, "e1") for key in keys))
    return state


def running(*keys):
    state = state_with(executors=2, shards=1, policy=POLICY, kind=NamespaceKind.OPEN)
    state.format = KEPT_WAKES_FORMAT
    return start(state, *keys or "k")


def report(state, key="k", **fields):
    claims = (Claim(key, epoch_of(state, key)),)
    fields = {"is_idle": True, "needs_confirmation": True, "at_ms": AT_MS, **fields}
    return commands.EndShards(
        namespace=NS, executor="e1", incarnation="e1-1", claims=claims, **fields
    )


def release(state, key="k", *, is_clean=False, fields=None, **end):
    """With `end`, the release confirms the end."""
    claims = [(key, epoch_of(state, key))]
    ends = (commands.ConfirmedEnd(**{"key": key, "epoch": claims[0][1], **end}),) if end else ()
    ack = cmd.acknowledge("e1", released=claims, clean_stops=claims if is_clean else ())
    apply_ok(state, replace(ack, ends=ends, **fields or {}))


def asleep(*keys, is_clean=True):
    state = running(*keys)
    for key in keys or "k":
        namespace_of(state).jobs[key] = JOBS
        apply_ok(state, report(state, key))
        release(state, key, is_clean=is_clean, wake_ms=LATER_MS, used_ms=5)
    return state


def times(state):
    return {key: wake.at_ms for key, wake in namespace_of(state).wakes.by_key.items()}


def restore(state, wakes=(), jobs=()):
    empty = {"shards": (), "drains": (), "cordons": (), "by": "", "at_ms": AT_MS}
    apply_ok(state, commands.RestoreRecords(namespace=NS, wakes=wakes, jobs=jobs, **empty))


def test_a_confirmed_end_without_a_wake_leaves_nothing():
    state = running()
    apply_ok(state, report(state))
    release(state, wake_ms=None)
    assert ("k" in namespace_of(state).shards, times(state)) == (False, {})


@pytest.mark.parametrize("how", ["released", "another epoch", "expired"])
def test_a_shard_stays_if_its_end_is_not_confirmed(how):
    state = running()
    apply_ok(state, report(state))
    if how == "expired":
        apply_ok(state, cmd.close_incarnation("e1"))
    else:
        release(state, **({"epoch": 1} if how == "another epoch" else {}))
    shard = shard_record(state, "k")
    assert (shard.state, shard.fate, times(state)) == (ShardState.VACANT, None, {})


def test_a_confirmation_without_a_report_changes_nothing():
    state = running()
    release(state, wake_ms=LATER_MS)
    assert times(state) == {}


def test_a_sleeping_key_keeps_its_jobs_and_its_clean_stop_outside_the_other_tables():
    state = asleep()
    namespace = namespace_of(state)
    assert "k" not in [*namespace.shards, *namespace.jobs, *namespace.clean_stops.epochs]
    assert (namespace.wakes.due(LATER_MS - 1, 9), namespace.wakes.due(LATER_MS, 9)) == ([], ["k"])
    start(state, "k", only_asleep=True)
    assert (namespace.jobs["k"], namespace.wakes.asleep_count) == (JOBS, 0)
    assert namespace.clean_stops.precedes("k", epoch_of(state, "k"))


@pytest.mark.parametrize("doubt", ["unclean", "forgotten"])
def test_a_wake_follows_no_clean_stop_in_any_doubt(doubt):
    state = asleep(is_clean=doubt != "unclean")
    if doubt == "forgotten":
        assert namespace_of(state).wakes.has_clean
        apply_ok(state, commands.ForgetCleanStops(namespace=NS))
    assert not namespace_of(state).wakes.has_clean
    state = start(decode_snapshot(encode_snapshot(state.image())), "k")
    assert not namespace_of(state).clean_stops.precedes("k", epoch_of(state, "k"))


def test_a_doubt_leaves_no_mark_while_no_key_is_asleep():
    namespace = namespace_of(state := running())
    release(state, is_clean=True)
    assert namespace.clean_stops.epochs
    apply_ok(state, commands.ForgetCleanStops(namespace=NS))
    assert (namespace.clean_stops.epochs, namespace.wakes.doubted_revision) == ({}, 0)


def end_unanswered(state, at_ms, *, confirms=True, **end):
    apply_ok(state, report(state, needs_confirmation=confirms, at_ms=at_ms))
    release(state, fields={"at_ms": at_ms}, **({"keeps_wake": True, **end} if confirms else {}))
    assert "k" not in namespace_of(state).shards


@pytest.mark.parametrize("confirms", [False, True])
@pytest.mark.parametrize("older_by", [0, 1])
def test_an_owner_without_wakes_keeps_one_that_is_not_due(confirms, older_by):
    state = start(asleep(), "k")
    state.format -= older_by
    end_unanswered(state, AT_MS, confirms=confirms)
    assert times(state) == {"k": LATER_MS}


@pytest.mark.parametrize("confirms", [False, True])
def test_in_an_older_entry_it_uses_up_one_that_is_due(confirms):
    state = start(asleep(), "k")
    state.format -= 1
    end_unanswered(state, LATER_MS, confirms=confirms)
    assert times(state) == {}


@pytest.mark.parametrize("confirms", [False, True])
def test_a_due_wake_without_an_answer_is_repeated_for_11_days(confirms):
    state, times_ms = asleep(), []
    while at_ms := times(state).get("k"):
        times_ms.append(at_ms)
        state = start(decode_snapshot(encode_snapshot(state.image())), "k")
        end_unanswered(state, at_ms, confirms=confirms)
    assert [at_ms - LATER_MS for at_ms in times_ms] == [60_000 * (2**n - 1) for n in range(15)]


def test_an_answer_ends_the_repeats():
    state = start(asleep(), "k")
    end_unanswered(state, LATER_MS)
    apply_ok(start(state, "k"), report(state))
    release(state, wake_ms=9 * LATER_MS)
    assert namespace_of(state).wakes.by_key["k"] == Wake(9 * LATER_MS, jobs=JOBS)


@pytest.mark.parametrize(("misses_state", "left"), [(False, {}), (True, {"k": AT_MS + 60_000})])
def test_a_key_without_a_wake_gets_one_only_if_its_state_is_missing(misses_state, left):
    end_unanswered(state := running(), AT_MS, misses_state=misses_state)
    assert times(state) == left


def test_a_repeat_follows_the_earlier_clock():
    state = start(asleep(), "k")
    apply_ok(state, report(state))
    release(state, fields={"at_ms": 5 * LATER_MS, "clock_lead_ms": 4 * LATER_MS}, keeps_wake=True)
    assert times(state) == {"k": LATER_MS + 60_000}


@pytest.mark.parametrize("how", ["moved", "unconfirmed", "finished", "declared", "stale"])
def test_an_owner_with_wakes_leaves_a_due_one_unless_the_key_is_done_or_stays(how):
    state = running()
    if how == "declared":
        apply_ok(state, commands.DeclareShards(namespace=NS, keys=("k",)))
    elif how in ("unconfirmed", "finished"):
        apply_ok(state, report(state, needs_confirmation=how == "unconfirmed"))
    stops = [("k", epoch_of(state, "k") + (how == "stale"))]
    ack = cmd.acknowledge("e1", released=stops, clean_stops=stops)
    apply_ok(state, replace(ack, has_wakes=True))
    assert times(state) == ({"k": ack.at_ms} if how in ("moved", "unconfirmed") else {})


@pytest.mark.parametrize(("older_by", "left"), [(0, {"k": LATER_MS}), (1, {})])
def test_a_wake_that_is_restored_during_an_end_outlasts_an_owner_without_wakes(older_by, left):
    state = running()
    state.format -= older_by
    apply_ok(state, report(state))
    restore(state, (("k", Wake(LATER_MS)),))
    release(state, keeps_wake=True)
    assert times(state) == left


@pytest.mark.parametrize("was_reported_idle", [False, True])
def test_finishing_cancels_the_wake(was_reported_idle):
    state = start(asleep(), "k")
    if was_reported_idle:
        apply_ok(state, report(state))
    apply_ok(state, report(state, is_idle=False, needs_confirmation=False, cancels_wakes=True))
    release(state)
    assert ("k" in namespace_of(state).shards, times(state)) == (False, {})


def test_a_pinned_shard_that_cannot_finish_keeps_its_wake():
    state = start(asleep(), "k")
    apply_ok(state, cmd.pin("k", "e1"))
    apply_ok(state, report(state, is_idle=False, needs_confirmation=False, cancels_wakes=True))
    assert (shard_record(state, "k").fate, times(state)) == (None, {"k": LATER_MS})


def test_a_deleted_key_is_not_woken_by_a_command_that_was_planned_before():
    state = asleep()
    apply_ok(state, cmd.retire("k"))
    apply_ok(state, commands.DeclareShards(namespace=NS, keys=("k",), only_asleep=True))
    assert ("k" in namespace_of(state).shards, times(state)) == (False, {})


def test_a_park_takes_a_sleeping_key_and_undoes_an_unconfirmed_end():
    state = start(asleep("k", "l"), "l")
    apply_ok(state, report(state, "l"))
    for key in "kl":
        apply_ok(state, cmd.park(key))
    assert namespace_of(state).wakes.asleep_count == 0
    assert all(wake.is_final for wake in namespace_of(state).wakes.by_key.values())


def test_beyond_the_limit_a_key_runs_again_instead_of_sleeping(monkeypatch):
    monkeypatch.setattr(wake_rules, "ASLEEP_MAX", 1)
    state = asleep("k", "l")
    assert (times(state), shard_record(state, "l").state) == ({"k": LATER_MS}, ShardState.VACANT)


def test_a_restore_keeps_the_earlier_time_and_adds_the_jobs():
    state = asleep("k", "l", "m")
    saved = {"k": Wake(AT_MS), "l": Wake(2 * LATER_MS), "m": Wake(LATER_MS, 5), "new": Wake(7)}
    restore(state, tuple(saved.items()), (("new", JOBS[0]), ("unknown", JOBS[0])))
    assert times(state) == {"k": AT_MS, "l": LATER_MS, "m": LATER_MS, "new": 7}
    assert {wake.jobs for wake in namespace_of(state).wakes.by_key.values()} == {JOBS}


def test_a_restore_bounds_the_jobs_of_a_sleeping_key():
    state = asleep()
    restore(state, jobs=tuple(("k", JobRecord(f"job {number}", 1)) for number in range(100)))
    assert len(namespace_of(state).wakes.by_key["k"].jobs) == 2 * JOBS_MAX


def test_a_standby_takes_the_time_of_the_backup():
    state = asleep()
    fields = {"kind": NamespaceKind.OPEN, "shard_count": 0, "policy": POLICY, "pause": None}
    begin = commands.BeginRestore(namespace=NS, by="", at_ms=AT_MS, makes_standby=True, **fields)
    apply_ok(state, begin)
    restore(state, (("k", Wake(2 * LATER_MS)),))
    assert times(state) == {"k": 2 * LATER_MS}
    assert wake_late_s(namespace_of(state), 3 * LATER_MS) == 0


def test_a_restore_drops_the_jobs_of_a_key_without_a_shard_or_a_wake():
    state = asleep()
    restore(state, jobs=(("gone", JOBS[0]),))
    assert (namespace_of(state).jobs, times(state)) == ({}, {"k": LATER_MS})


def test_an_import_cannot_add_wakes_without_limit(monkeypatch):
    monkeypatch.setattr(wake_rules, "ASLEEP_MAX", 1)
    state = asleep()
    apply_ok(state, replace(cmd.import_shards(), wakes=(("l", Wake(7)),)))
    refusal = state.apply(replace(cmd.import_shards(), wakes=(("m", Wake(7)),)))
    assert (refusal.reason, set(times(state))) == (commands.Reason.QUOTA_EXCEEDED, {"k", "l"})


def test_a_fixed_namespace_takes_no_wakes():
    state = state_with(executors=1, shards=1)
    restore(state, (("k", Wake(7)),))
    assert times(state) == {}


def test_a_snapshot_is_unaffected_by_later_changes():
    keys = [f"k{number}" for number in range(30)]
    state = asleep(*keys)
    expected, parts = [*encode_snapshot(state.image())], encode_snapshot(state.view())
    half_read = iter(namespace_of(state).wakes.view())
    first = [next(half_read) for _ in range(15)]
    for key in keys:
        apply_ok(state, cmd.retire(key))
    restore(state, (("new", Wake(7)),))
    assert [*parts] == expected
    assert {key for key, _ in [*first, *half_read]} == set(keys)
    assert namespace_of(decode_snapshot(expected)).wakes.asleep_count == len(keys)


def test_an_end_that_needs_a_confirmation_waits_for_format_10():
    state = running()
    FORMATS.encode(report(state, needs_confirmation=False), readable=9)
    with pytest.raises(NotReadableYetError):
        FORMATS.encode(report(state), readable=9)


def test_an_own_timeout_is_called_idle_from_format_11_on():
    command = report(running(), is_idle=False, is_own_timeout=True)
    assert command.cause == "idle"
    with pytest.raises(NotReadableYetError):
        FORMATS.encode(command, readable=10)
