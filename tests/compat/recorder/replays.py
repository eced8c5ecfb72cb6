"""Records command sequences with their outcomes and the states that they lead to.

This runs inside an unpacked release. `test_stored_data.py` replays the entries with the current
code and must get the same results. `aimed` adapts a random command to the current state, and `Once`
wraps a command with an idempotency key.

`record_replays` is the entry point. `create` and `join` build the commands that create the
namespace `NS` and add an executor, and `PLAIN` and `WARM` are policies without and with warm-up
before a handoff. `any_command` draws a random command of the given types. `CloseWindow` ends a
claim window, and `ContinueRemoval` handles the next batch of a departed executor's shards.
`machine.parts()` is a snapshot of the state, and *format* is the version of the log encoding.
"""

import random
from dataclasses import replace
from typing import get_args

from coordinator.core import commands as c
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import CloseCause, ExecutorStatus, NamespaceKind, Placement
from coordinator.store.codec import compress_entry
from coordinator.store.store import StateMachine
from tests.core.any_commands import CLUSTER_KINDS, NAMESPACE_KINDS, aimed, any_command
from tests.core.builders import AT_MS, NS, PLAIN, WARM, create, join
from tests.store.encoding import encode_entry

WITHOUT_EFFECT = {c.PrepareShards}
"""Changes nothing that a snapshot contains."""


def random_commands(state, rng, count):
    """Yield namespace commands that fit the state. The caller applies each before the next."""
    for step in range(count):
        command = any_command(rng.choice, NAMESPACE_KINDS) if step % 2 else any_command(rng.choice)
        if hasattr(command, "at_ms"):
            command = replace(command, at_ms=AT_MS + step)
        command = aimed(command, state)
        # Every 25th command gets an idempotency key. The keys repeat after 400 steps.
        yield command if step % 25 else c.Once(key=f"k{step % 400}", digest="d", command=command)


def _random_history(state, seed):
    """Yield a new cluster and namespace, random namespace commands, then cluster commands."""
    rng = random.Random(seed)
    # The two low bits of the seed select the kind of namespace and its policy.
    kind, count = (NamespaceKind.OPEN, 0) if seed & 1 else (NamespaceKind.FIXED, 3)
    yield c.Bootstrap(cluster_id="cluster", epoch_base=1000)
    yield create(kind, count, policy=WARM if seed & 2 else PLAIN)
    yield from random_commands(state, rng, count=498)  # 500 entries with the two above
    for _ in range(10):
        yield any_command(rng.choice, CLUSTER_KINDS)


def _scripted_history(state):
    """Cover what random histories miss: a loss too large for one command, and reservations."""
    count = 3000
    common = {"namespace": NS, "at_ms": AT_MS}
    joining = join("a")
    lost = {"executor": "a", "incarnation": joining.incarnation, "placements": (), **common}
    # Executor "a" gets 3,000 shards and expires. Its removal takes a second command.
    yield c.Bootstrap(cluster_id="cluster", epoch_base=1000)
    yield create(NamespaceKind.FIXED, count)
    yield c.CloseWindow(created_revision=1, **common)
    yield joining
    placements = tuple(Placement(str(key), "a") for key in range(count))
    yield c.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    yield c.CloseIncarnation(cause=CloseCause.EXPIRED, **lost)
    yield c.ContinueRemoval(**lost)
    # In another namespace, "a" leaves twice with a reservation. It returns after the first, and the
    # second ends without it.
    yield c.CreateNamespace(
        namespace="small", kind=NamespaceKind.FIXED, shard_count=1, policy=PLAIN, at_ms=AT_MS
    )
    common["namespace"] = "small"
    yield c.CloseWindow(created_revision=state.namespaces["small"].info.created_revision, **common)
    for incarnation in ("first", "second"):
        executor = {"executor": "a", "incarnation": incarnation, **common}
        yield c.JoinExecutor(profile=joining.profile, **executor)
        yield c.AssignShards(placements=placements[:1], cause=Cause.PLACED, **common)
        leaving = replace(joining.profile, status=ExecutorStatus.LEAVING, back_within_s=5.0)
        yield c.UpdateExecutor(profile=leaving, **executor)
        yield c.CloseIncarnation(cause=CloseCause.LEFT, placements=(), reserve_s=5.0, **executor)
    yield c.EndReservation(**executor)
    yield from _format_2_history(state)


def _format_2_history(state):
    """Cover a prepared namespace, a reservation in batches, and member changes."""
    count, common = 2500, {"namespace": "batched", "at_ms": AT_MS}
    # A large fixed namespace, whose shards each node builds in advance.
    yield c.PrepareShards(count=count)
    yield c.CreateNamespace(kind=NamespaceKind.FIXED, shard_count=count, policy=PLAIN, **common)
    revision = state.namespaces["batched"].info.created_revision
    yield c.CloseWindow(created_revision=revision, **common)
    # "a" gets every shard and leaves with a reservation, which is recorded in batches.
    executor = {"executor": "a", "incarnation": "first", **common}
    leaving = replace(join("a").profile, status=ExecutorStatus.LEAVING, back_within_s=5.0)
    yield c.JoinExecutor(profile=join("a").profile, **executor)
    placements = tuple(Placement(str(key), "a") for key in range(count))
    yield c.AssignShards(placements=placements, cause=Cause.PLACED, **common)
    yield c.UpdateExecutor(profile=leaving, **executor)
    yield c.CloseIncarnation(
        cause=CloseCause.LEFT, placements=(), reserve_s=5.0, is_batched=True, **executor
    )
    for _ in range(count // 200 + 1):
        yield c.ContinueRemoval(placements=(), **executor)
    # "a" returns, and is granted two of the reserved shards.
    yield c.JoinExecutor(profile=join("a").profile, **executor | {"incarnation": "second"})
    yield c.SettleReserved(executor="a", keys=("0", "1"), **common)
    yield c.MoveMember(node="n2", raft="10.0.0.2:1", api="http://10.0.0.2")
    yield c.ChangeMembers(node="n2")


def _record(machine, entries):
    """Apply the entries. Return the steps, and the command types that changed the state.

    A step holds an encoded entry and its outcome. Every 250th and the last also hold a snapshot.
    """
    steps, effective, before = [], set(), None
    for entry in entries:
        payload = compress_entry(encode_entry(entry), readable=2)
        stored_format = machine.state.format
        steps.append({"entry": payload, "outcome": machine.apply(len(steps) + 1, payload)})
        parts = list(machine.parts())
        # A rise of the format changes the snapshot too, but is not the command's own effect.
        if parts != before and machine.state.format == stored_format:
            effective.add(type(entry))
        before = parts
        if len(steps) % 250 == 0:
            steps[-1]["state"] = parts
    steps[-1]["state"] = before
    return steps, effective


def record_replays():
    """Add histories until every command type has changed the state in one of them."""
    machine = StateMachine()
    steps, covered = _record(machine, _scripted_history(machine.state))
    replays = {"scripted": steps}
    for seed in range(200):
        machine = StateMachine()
        steps, effective = _record(machine, _random_history(machine.state, seed))
        # Keep the first eight histories, and later ones only if they cover a new command type.
        if seed < 8 or effective - covered:
            replays[f"seed {seed}"] = steps
        covered |= effective
        missing = set(get_args(c.Command)) - covered - WITHOUT_EFFECT
        if seed >= 7 and not missing:
            return replays
    raise AssertionError(f"commands that never changed the state: {missing}")
