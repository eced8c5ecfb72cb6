"""Records command sequences with their outcomes and the states that they lead to.

`test_stored_data.py` replays the entries with the current code and must get the same results.
`record_replays` is the entry point.

This runs inside an unpacked release, and uses its names: `Once` wraps a command with an idempotency
key, `CloseWindow` ends a claim window, and `ContinueRemoval` handles the next batch of a departed
executor's shards. `machine.parts()` is a snapshot of the state, and *format* is the version of the
log encoding.
"""

import random
from dataclasses import replace
from typing import get_args

from coordinator.core import commands
from coordinator.core.model.actions import Drain
from coordinator.core.model.drained import ONCE, REPEATED, BackoffMark
from coordinator.core.model.events import StopFailure
from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorStatus,
    Incarnation,
    NamespaceKind,
    Placement,
    TargetKind,
)
from coordinator.core.model.wakes import Wake
from coordinator.store.codec import compress_entry
from coordinator.store.store import StateMachine
from tests.core.any_commands import CLUSTER_KINDS as CLUSTER_COMMAND_TYPES
from tests.core.any_commands import NAMESPACE_KINDS as NAMESPACE_COMMAND_TYPES
from tests.core.any_commands import any_command as random_command
from tests.core.builders import WARMUP_POLICY
from tests.core.command_builders import AT_MS, DEFAULT_POLICY, create_namespace
from tests.core.command_builders import NS as NAMESPACE
from tests.core.command_builders import join as join_command
from tests.core.placeholders import resolve_placeholders
from tests.store.encoding import encode_entry

SEEDS_ALWAYS_KEPT = 8
WITHOUT_EFFECT = {commands.PrepareShards}
"""Changes nothing that a snapshot contains."""


def random_commands(state, rng, count):
    """Yield namespace commands that fit the state. The caller applies each before the next."""
    for step in range(count):
        # Draw from all namespace commands and from the release's default mix in turn.
        if step % 2:
            command = random_command(rng.choice, NAMESPACE_COMMAND_TYPES)
        else:
            command = random_command(rng.choice)
        if hasattr(command, "at_ms"):
            command = replace(command, at_ms=AT_MS + step)
        command = resolve_placeholders(command, state)
        # Every 25th command gets an idempotency key. The keys repeat after 400 steps.
        if step % 25 == 0:
            command = commands.Once(key=f"k{step % 400}", digest="d", command=command)
        yield command


def _random_history(state, seed):
    """Yield a new cluster and namespace, random namespace commands, then cluster commands."""
    rng = random.Random(seed)
    # Any four consecutive seeds cover both kinds of namespace with both policies.
    kind, shard_count = (NamespaceKind.OPEN, 0) if seed % 2 else (NamespaceKind.FIXED, 3)
    policy = WARMUP_POLICY if seed % 4 >= 2 else DEFAULT_POLICY
    yield commands.Bootstrap(cluster_id="cluster", epoch_base=1000)
    yield create_namespace(kind, shard_count=shard_count, policy=policy)
    yield from random_commands(state, rng, count=498)  # 500 entries with the two above
    for _ in range(10):
        yield random_command(rng.choice, CLUSTER_COMMAND_TYPES)


def _scripted_history(state):
    """Cover what random histories miss."""
    yield commands.Bootstrap(cluster_id="cluster", epoch_base=1000)
    yield from _loss_of_many_shards()
    yield from _used_and_unused_reservations(state)
    yield from _format_2_history(state)
    yield from _format_3_history(state)
    yield from _format_4_history(state)
    yield from _format_6_history(state)
    yield from _format_7_history(state)
    yield from _format_8_history()
    yield from _format_9_history(state)
    yield from _format_10_history(state)
    yield from _action_details_history()


def _loss_of_many_shards():
    """Executor "a" gets 3,000 shards and expires. Its removal takes a second command."""
    count = 3000
    common = {"namespace": NAMESPACE, "at_ms": AT_MS}
    joining = join_command("a")
    lost = {"executor": "a", "incarnation": joining.incarnation, "placements": (), **common}
    yield create_namespace(NamespaceKind.FIXED, shard_count=count)
    yield commands.CloseWindow(created_revision=1, **common)
    yield joining
    placements = tuple(Placement(str(key), "a") for key in range(count))
    yield commands.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    yield commands.CloseIncarnation(cause=CloseCause.EXPIRED, **lost)
    yield commands.ContinueRemoval(**lost)


def _used_and_unused_reservations(state):
    """Executor "a" leaves twice with a reservation, and returns only after the first."""
    joining = join_command("a")
    yield commands.CreateNamespace(
        namespace="small",
        kind=NamespaceKind.FIXED,
        shard_count=1,
        policy=DEFAULT_POLICY,
        at_ms=AT_MS,
    )
    common = {"namespace": "small", "at_ms": AT_MS}
    yield commands.CloseWindow(
        created_revision=state.namespaces["small"].info.created_revision, **common
    )
    for incarnation in ("first", "second"):
        executor = {"executor": "a", "incarnation": incarnation, **common}
        yield commands.JoinExecutor(profile=joining.profile, **executor)
        yield commands.AssignShards(placements=(Placement("0", "a"),), cause=Cause.PLACED, **common)
        leaving = replace(joining.profile, status=ExecutorStatus.LEAVING, back_within_s=5.0)
        yield commands.UpdateExecutor(profile=leaving, **executor)
        yield commands.CloseIncarnation(
            cause=CloseCause.LEFT, placements=(), reserve_s=5.0, **executor
        )
    yield commands.EndReservation(**executor)


def _format_2_history(state):
    """Cover a prepared namespace, a reservation in batches, and member changes."""
    count, common = 2500, {"namespace": "batched", "at_ms": AT_MS}
    # A large fixed namespace, whose shards each node builds in advance.
    yield commands.PrepareShards(count=count)
    yield commands.CreateNamespace(
        kind=NamespaceKind.FIXED, shard_count=count, policy=DEFAULT_POLICY, **common
    )
    revision = state.namespaces["batched"].info.created_revision
    yield commands.CloseWindow(created_revision=revision, **common)
    # "a" gets every shard and leaves with a reservation, which is recorded in batches.
    executor = {"executor": "a", "incarnation": "first", **common}
    leaving = replace(join_command("a").profile, status=ExecutorStatus.LEAVING, back_within_s=5.0)
    yield commands.JoinExecutor(profile=join_command("a").profile, **executor)
    placements = tuple(Placement(str(key), "a") for key in range(count))
    yield commands.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    yield commands.UpdateExecutor(profile=leaving, **executor)
    yield commands.CloseIncarnation(
        cause=CloseCause.LEFT, placements=(), reserve_s=5.0, is_batched=True, **executor
    )
    for _ in range(count // 200 + 1):  # a batch has 200 shards
        yield commands.ContinueRemoval(placements=(), **executor)
    # "a" returns, and is granted two of the reserved shards.
    yield commands.JoinExecutor(
        profile=join_command("a").profile, **executor | {"incarnation": "second"}
    )
    yield commands.SettleReserved(executor="a", keys=("0", "1"), **common)
    yield commands.MoveMember(node="n2", raft="10.0.0.2:1", api="http://10.0.0.2")
    yield commands.ChangeMembers(node="n2")


def _format_3_history(state):
    """Cover replaced expiries, a pin that expires, a reset of memory, and failed stops."""
    common = {"namespace": "expiring", "at_ms": AT_MS}
    yield commands.CreateNamespace(
        kind=NamespaceKind.FIXED, shard_count=2, policy=DEFAULT_POLICY, **common
    )
    namespace = state.namespaces["expiring"]
    yield commands.CloseWindow(created_revision=namespace.info.created_revision, **common)
    for name in "abc":
        profile = join_command(name).profile
        yield commands.JoinExecutor(executor=name, incarnation="first", profile=profile, **common)
    placements = (Placement("0", "a"), Placement("1", "a"))
    yield commands.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    action = {"kind": TargetKind.EXECUTOR, "target": "c", "reason": "", "by": "", **common}
    for until_ms in (AT_MS + 1, AT_MS + 9, None):
        yield commands.StartCordon(until_ms=until_ms, replaces_expiry=True, **action)
        yield commands.StartDrain(id="d", until_ms=until_ms, replaces_expiry=True, **action)
    yield commands.PinShard(key="0", executor="a", note="cache", until_ms=AT_MS + 1, **common)
    yield commands.ExpireActions(namespace="expiring", pins=("0",), at_ms=AT_MS + 2)
    yield commands.RecordMemory(namespace="expiring", sizes=(("0", 40), ("1", 40)))
    yield commands.RecordMemory(namespace="expiring", sizes=(), reset=("0",))
    # The handoff of "1" becomes overdue, and the stop of "0" raises.
    yield commands.MoveShard(key="1", target="b", **common)
    claims = (Claim("1", namespace.shards["1"].epoch),)
    yield commands.MarkOverdue(claims=claims, **common)
    yield commands.FinishOverdue(claims=claims, records_failures=True, **common)
    stop = commands.FailedStop("0", namespace.shards["0"].epoch, StopFailure.ERROR, "disk full")
    yield commands.RecordFailedStops(executor="a", stops=(stop,), **common)


def _format_4_history(state):
    """Cover a low mark, joins whose epoch floor is too low, valid and too high, and a job."""
    common = {"namespace": "floors", "at_ms": AT_MS}
    balancer = replace(DEFAULT_POLICY.balancer, low_mark=0.5)
    policy = replace(DEFAULT_POLICY, balancer=balancer)
    yield commands.CreateNamespace(kind=NamespaceKind.FIXED, shard_count=3, policy=policy, **common)
    revision = state.namespaces["floors"].info.created_revision
    yield commands.CloseWindow(created_revision=revision, **common)
    for key, (name, floor) in enumerate({"a": 1, "b": 10**9, "c": 2**53 - 1}.items()):
        profile = join_command(name).profile
        yield commands.JoinExecutor(
            executor=name, incarnation="first", profile=profile, epoch_floor=floor, **common
        )
        placements = (Placement(str(key), name),)
        yield commands.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    run = JobRecord("sync", AT_MS + 60_000, AT_MS, AT_MS + 1, 20, "OSError: down", AT_MS - 1)
    yield commands.RecordJobs(executor="a", jobs=("sync",), records=(("0", run),), **common)


def _format_6_history(state):
    """Cover a drain's result, failure marks, and a restore while shards have owners."""
    common = {"namespace": "floors", "at_ms": AT_MS}
    action = {"kind": TargetKind.EXECUTOR, "target": "b", "reason": "", "by": ""}
    yield commands.StartDrain(id="d", records_result=True, **action, **common)
    lost = {"executor": "b", "incarnation": "first", "cause": CloseCause.EXPIRED}
    yield commands.CloseIncarnation(placements=(Placement("1", "a"),), **lost, **common)
    marks = {"failing": (("1", 2.0),), "recovered": (), "interrupted": (("2", True),)}
    yield commands.MarkFailures(**marks, **common)
    namespace = state.namespaces["floors"]
    settings = {"kind": NamespaceKind.FIXED, "shard_count": 3, "policy": namespace.info.policy}
    yield commands.BeginRestore(pause=None, by="", **settings, **common)
    drain = Drain(id="saved", since_ms=1, **action | {"target": "c"})
    jobs = (("0", JobRecord("sync", AT_MS + 9, AT_MS)),)
    yield commands.RestoreRecords(
        shards=(), drains=(drain,), cordons=(), jobs=jobs, by="", **common
    )


def _format_7_history(state):
    """Cover failed parts and backoffs in a drain, then a standby that merges records of jobs."""
    settings = {"kind": NamespaceKind.FIXED, "shard_count": 2, "policy": DEFAULT_POLICY}
    action = {"kind": TargetKind.EXECUTOR, "target": "a", "reason": "", "by": ""}
    for name in ("parts", "standby"):  # the restore clears some of this in the second
        common = {"namespace": name, "at_ms": AT_MS}
        yield commands.CreateNamespace(**settings, **common)
        revision = state.namespaces[name].info.created_revision
        yield commands.CloseWindow(created_revision=revision, **common)
        for executor in "ab":
            joining = {"incarnation": "first", "profile": join_command(executor).profile}
            yield commands.JoinExecutor(executor=executor, **joining, **common)
        yield commands.AssignShards(placements=(Placement("0", "a"),), cause=Cause.PLACED, **common)
        yield commands.StartDrain(id="d", records_result=True, **action, **common)
        marks = {"namespace": name, "failing": (("0", 2.0),), "recovered": (), "interrupted": ()}
        for count in (ONCE, REPEATED):
            parts = (("0", (("task", count),)),)
            yield commands.MarkFailures(parts=parts, at_ms=AT_MS + count, **marks)
        lost = {"executor": "a", "incarnation": "first", "cause": CloseCause.EXPIRED}
        yield commands.CloseIncarnation(placements=(Placement("0", "b"),), **lost, **common)
        yield commands.MarkBackoffs(marks=(BackoffMark("b", 30, "sync"),), **common)
    yield commands.BeginRestore(pause=None, by="", makes_standby=True, **settings, **common)
    # The backup replaces the record of "0". That of "1" has an attempt after the backup.
    runs = tuple((str(key), JobRecord("sync", AT_MS + 60, AT_MS, AT_MS + key)) for key in (0, 1))
    yield commands.RecordJobs(
        executor="c", jobs=("sync",), records=runs, is_recovery=True, **common
    )
    drain = Drain(id="saved", since_ms=1, is_restored=True, **action | {"target": "c"})
    jobs = tuple((key, JobRecord("sync", AT_MS, AT_MS - 60)) for key in "01")
    yield commands.RestoreRecords(
        shards=(), drains=(drain,), cordons=(), jobs=jobs, saved_at_ms=AT_MS, by="", **common
    )


def _format_8_history():
    """The first entry raises the format, so only the second shows the command's own effect."""
    for executor in "ab":
        incarnations = (Incarnation(executor, "first"),)
        yield commands.MarkUnsaved(namespace="parts", incarnations=incarnations)


def _format_9_history(state):
    """Cover keys that a lookup places, an aborted move, clean stops, and a process's exit."""
    common = {"namespace": "clean", "at_ms": AT_MS}
    yield commands.CreateNamespace(
        kind=NamespaceKind.OPEN, shard_count=0, policy=DEFAULT_POLICY, **common
    )
    namespace = state.namespaces["clean"]
    yield commands.CloseWindow(created_revision=namespace.info.created_revision, **common)
    for name in "ab":
        profile = join_command(name).profile
        yield commands.JoinExecutor(executor=name, incarnation="first", profile=profile, **common)
    placements = tuple(Placement(key, "a") for key in "xyz")
    yield commands.DeclareShards(
        keys=tuple("xyz"), are_temporary=True, placements=placements, **common
    )
    claims = {key: (Claim(key, namespace.shards[key].epoch),) for key in "xyz"}
    for key in "xyz":
        yield commands.MoveShard(key=key, target="b", **common)
    yield commands.AbortHandoffs(claims=claims["z"], why="the target is closed", **common)
    owner = {"executor": "a", "incarnation": "first", **common}
    for key in "xy":
        stopped = {"released": claims[key], "clean_stops": claims[key]}
        yield commands.Acknowledge(prepared=(), failed=(), **stopped, **owner)
        if key == "x":  # the confirmed stop of "y" stays in the recorded state
            yield commands.ForgetCleanStops(namespace="clean")
    yield commands.CloseIncarnation(
        cause=CloseCause.EXPIRED, placements=(Placement("z", "b"),), has_exited=True, **owner
    )


def _format_10_history(state):
    """Cover each way in which an end sets, keeps or cancels a wake, and the keys for calls."""
    common = {"namespace": "wakes", "at_ms": AT_MS}
    yield commands.CreateNamespace(
        kind=NamespaceKind.OPEN, shard_count=0, policy=DEFAULT_POLICY, **common
    )
    namespace = state.namespaces["wakes"]
    yield commands.CloseWindow(created_revision=namespace.info.created_revision, **common)
    for key, after_ms in {"first": 0, "too early": 1, "second": 600_000}.items():
        yield commands.RenewCallKey(namespace="wakes", key=key, at_ms=AT_MS + after_ms)
    owner = {"executor": "a", "incarnation": "first", **common}
    profile = replace(join_command("a").profile, call_address="a:7000")
    yield commands.JoinExecutor(profile=profile, **owner)

    def declare(keys, **options):
        placements = tuple(Placement(key, "a") for key in keys)
        return commands.DeclareShards(
            keys=keys, are_temporary=True, placements=placements, **options, **common
        )

    def claims(*keys):
        return tuple(Claim(key, namespace.shards[key].epoch) for key in keys)

    def end(answers, **options):
        """`answers` has the options of each key's confirmation, or None if there is none."""
        ended = claims(*answers)
        yield commands.EndShards(claims=ended, is_idle=False, **options, **owner)
        ends = tuple(
            commands.ConfirmedEnd(claim.key, claim.epoch, **answer)
            for claim in ended
            if (answer := answers[claim.key]) is not None
        )
        yield commands.Acknowledge(
            released=ended, clean_stops=ended, ends=ends, prepared=(), failed=(), **owner
        )

    later = {"wake_ms": AT_MS + 60_000, "used_ms": AT_MS - 1}
    woken = ("kept", "dropped", "served", "finished", "old owner")
    answers = dict.fromkeys(("asleep", "deleted", "parked", *woken), later)
    answers |= {"served": {"wake_ms": AT_MS}, "no wake": {}, "unconfirmed": None}
    yield declare((*answers, "never started"))
    yield from end(answers, needs_confirmation=True)
    yield declare((*woken, "no wake"), only_asleep=True)
    keeps = {"keeps_wake": True}
    yield from end({"kept": keeps, "dropped": {}, "served": keeps}, needs_confirmation=True)
    yield from end({"finished": None}, cancels_wakes=True)
    yield from end({"old owner": None})
    yield commands.RetireShard(key="deleted", by="ann", **common)
    yield commands.ParkShard(key="parked", note="poison", by="ann", **common)
    failed = {"failed": claims("never started"), "never_started": ("never started",)}
    yield commands.Acknowledge(released=(), prepared=(), **failed, **owner)
    saved = (("asleep", Wake(AT_MS + 1)), ("kept", Wake(AT_MS + 90_000)), ("new", Wake(AT_MS, 1)))
    yield commands.ImportShards(shards=(), wait_until_ms=0, by="ann", wakes=saved, **common)
    yield commands.RestoreRecords(
        shards=(),
        drains=(),
        cordons=(),
        by="ann",
        wakes=(("restored", Wake(AT_MS)),),
        jobs=(("restored", JobRecord("sync", AT_MS)),),
        **common,
    )
    yield commands.ForgetCleanStops(namespace="wakes")


def _action_details_history():
    """Repeat a park, a cordon and a drain with another reason, author and expiry."""
    for by, until_ms in {"ann": AT_MS + 1000, "bob": AT_MS + 2000}.items():
        common = {"namespace": "wakes", "at_ms": AT_MS, "by": by, "until_ms": until_ms}
        yield commands.ParkShard(key="parked", note=f"{by}'s", **common)
        action = {"kind": TargetKind.HOST, "reason": f"{by}'s", "replaces_expiry": True, **common}
        yield commands.StartCordon(target="cordoned", **action)
        yield commands.StartDrain(id=by, target="drained", **action)


def _record(machine, entries):
    """Apply the entries. Return the steps, and the command types that changed the state.

    A step holds an encoded entry and its outcome. Every 250th and the last also hold a snapshot.
    """
    steps, effective, previous_parts = [], set(), None
    for entry in entries:
        # `readable` is the newest format that all nodes can read.
        payload = compress_entry(encode_entry(entry))
        stored_format = machine.state.format
        steps.append({"entry": payload, "outcome": machine.apply(len(steps) + 1, payload)})
        parts = list(machine.parts())
        # A rise of the format changes the snapshot too, but is not the command's own effect.
        if parts != previous_parts and machine.state.format == stored_format:
            effective.add(type(entry))
        previous_parts = parts
        if len(steps) % 250 == 0:
            steps[-1]["state"] = parts
    steps[-1]["state"] = previous_parts
    return steps, effective


def record_replays():
    """Add histories until every command type has changed the state in one of them."""
    machine = StateMachine()
    steps, covered = _record(machine, _scripted_history(machine.state))
    replays = {"scripted": steps}
    for seed in range(200):
        machine = StateMachine()
        steps, effective = _record(machine, _random_history(machine.state, seed))
        # Later histories are kept only if they cover a new command type.
        if seed < SEEDS_ALWAYS_KEPT or effective - covered:
            replays[f"seed {seed}"] = steps
        covered |= effective
        missing = set(get_args(commands.Command)) - covered - WITHOUT_EFFECT
        if seed + 1 >= SEEDS_ALWAYS_KEPT and not missing:
            return replays
    raise AssertionError(f"commands that never changed the state: {missing}")
