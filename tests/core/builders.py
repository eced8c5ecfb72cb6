"""Builders for test states and commands, such as `fleet(executors=3, shards=12)`.

A function that takes a state reads or changes it. The other command builders only return their
command, for `applied(state, command)` or `refused(state, command)`.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from coordinator.core import commands as c
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorProfile,
    ExecutorStatus,
    HandoffStart,
    NamespaceKind,
    Placement,
    TargetKind,
)
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.invariants import check_invariants

NS = "ns"
EPOCH_BASE = 1_000
AT_MS = 1_700_000_000_000

# The target prepares a shard before its owner stops it.
WARM = Policy(handoff=HandoffPolicy(warmup=True))
PLAIN = Policy()


def bootstrapped(epoch_base: int = EPOCH_BASE) -> ClusterState:
    """A new cluster without namespaces."""
    state = ClusterState()
    applied(state, c.Bootstrap(cluster_id="cluster", epoch_base=epoch_base))
    return state


def empty(
    shards: int = 0,
    *,
    policy: Policy = PLAIN,
    kind: NamespaceKind | None = None,
    is_recovering: bool = False,
) -> ClusterState:
    """A namespace without executors: by default fixed if it has shards, otherwise open.

    Its claim window is closed unless `is_recovering`.
    """
    state = bootstrapped()
    chosen = kind or (NamespaceKind.FIXED if shards else NamespaceKind.OPEN)
    count = shards if chosen is NamespaceKind.FIXED else 0
    applied(state, create(chosen, count, policy=policy))
    if not is_recovering:
        close_window(state)
    if shards and chosen is NamespaceKind.OPEN:
        applied(state, c.DeclareShards(namespace=NS, keys=tuple(map(str, range(shards)))))
    return state


def fleet(
    executors: int = 3,
    shards: int = 12,
    *,
    policy: Policy = PLAIN,
    kind: NamespaceKind | None = None,
    are_placed: bool = True,
) -> ClusterState:
    """Executors e1, e2, … on hosts h1, h2, …; shard n belongs to the executor n modulo count."""
    state = empty(shards, policy=policy, kind=kind)
    for number in range(1, executors + 1):
        applied(state, join(f"e{number}"))
    if are_placed and executors:
        assign(state, *((str(n), f"e{n % executors + 1}") for n in range(shards)))
    return state


def close_window(state: ClusterState, name: str = NS) -> c.Applied:
    """Close the namespace's claim window, so that shards can be assigned."""
    created = namespace_of(state, name).info.created_revision
    return applied(state, c.CloseWindow(namespace=name, created_revision=created, at_ms=AT_MS))


def namespace_of(state: ClusterState, name: str = NS) -> NamespaceState:
    return state.namespaces[name]


def shard(state: ClusterState, key: str = "0") -> Shard:
    return namespace_of(state).shards[key]


def owners(state: ClusterState) -> dict[str, str | None]:
    """Each shard's executor, or None, by key."""
    return {key: record.executor for key, record in sorted(namespace_of(state).shards.items())}


def epoch(state: ClusterState, key: str = "0") -> int:
    return shard(state, key).epoch


def held(state: ClusterState, executor: str, incarnation: str = "") -> dict[str, str]:
    """What the incarnation must do with each assigned shard, such as release it, by key."""
    rows = namespace_of(state).assignments(executor, incarnation or f"{executor}-1")
    return {key: duty for key, _, duty in rows}


# Outcomes.


def applied(state: ClusterState, entry: c.Entry) -> c.Applied:
    """Apply an entry, assert that it succeeds and keeps the invariants, and return the outcome."""
    outcome = state.apply(entry)
    assert isinstance(outcome, c.Applied), outcome
    assert check_invariants(state) == []
    return outcome


def refused(state: ClusterState, entry: c.Entry) -> c.Refused:
    """Apply an entry and assert that it is refused and changes only the idempotency table."""
    # `image()` is the whole state as plain data, and `once` is its idempotency table.
    before = replace(state.image(), once=())
    outcome = state.apply(entry)
    assert isinstance(outcome, c.Refused), outcome
    assert replace(state.image(), once=()) == before
    return outcome


# Commands.


def create(
    kind: NamespaceKind = NamespaceKind.OPEN,
    count: int = 0,
    *,
    name: str = NS,
    policy: Policy = PLAIN,
) -> c.CreateNamespace:
    """The command that creates a namespace."""
    return c.CreateNamespace(
        namespace=name, kind=kind, shard_count=count, policy=policy, at_ms=AT_MS
    )


def profile(executor: str = "e1", **changes: Any) -> ExecutorProfile:
    """Executor `eN` runs on host `hN`."""
    host = "h" + executor.removeprefix("e")
    return replace(ExecutorProfile(host=host, address=f"{host}:1"), **changes)


def join(executor: str, incarnation: str = "", *, dead: str = "", **changes: Any) -> c.JoinExecutor:
    """A join of incarnation `eN-1` by default. `dead` names a predecessor proven dead."""
    return c.JoinExecutor(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or f"{executor}-1",
        profile=profile(executor, **changes),
        at_ms=AT_MS,
        predecessor_dead=dead,
    )


def update(executor: str, incarnation: str = "", **changes: Any) -> c.UpdateExecutor:
    """A profile update. `changes` are fields of `ExecutorProfile`."""
    return c.UpdateExecutor(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or f"{executor}-1",
        profile=profile(executor, **changes),
    )


def leaving(executor: str, back_within_s: float = 0.0) -> c.UpdateExecutor:
    """The profile update that announces a shutdown."""
    return update(executor, status=ExecutorStatus.LEAVING, back_within_s=back_within_s)


def inherit(executor: str, predecessor: str = "") -> c.InheritShards:
    """Transfer a predecessor's shards to the executor's current incarnation."""
    return c.InheritShards(
        namespace=NS,
        executor=executor,
        predecessor=predecessor or f"{executor}-1",
        at_ms=AT_MS,
    )


def evict(executor: str, incarnation: str = "") -> c.EvictExecutor:
    return c.EvictExecutor(namespace=NS, executor=executor, incarnation=incarnation)


def close(
    executor: str,
    *placements: tuple[str, str],
    incarnation: str = "",
    cause: CloseCause = CloseCause.EXPIRED,
    reserve_s: float = 0.0,
) -> c.CloseIncarnation:
    """Close an incarnation. Each placement is a shard key and its new executor."""
    return c.CloseIncarnation(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or f"{executor}-1",
        cause=cause,
        placements=tuple(Placement(*pair) for pair in placements),
        at_ms=AT_MS,
        reserve_s=reserve_s,
    )


def leave_for_restart(state: ClusterState, executor: str, back_within_s: float = 30.0) -> c.Applied:
    """Make the executor leave for an announced restart."""
    applied(state, leaving(executor, back_within_s))
    return applied(state, close(executor, cause=CloseCause.LEFT, reserve_s=back_within_s))


def end_reservation(executor: str, incarnation: str = "") -> c.EndReservation:
    return c.EndReservation(
        namespace=NS, executor=executor, incarnation=incarnation or f"{executor}-1", at_ms=AT_MS
    )


def assign(state: ClusterState, *placements: tuple[str, str]) -> c.Applied:
    """Apply placements, each a shard key and its executor."""
    return applied(
        state,
        c.AssignShards(
            namespace=NS,
            placements=tuple(Placement(*pair) for pair in placements),
            cause=Cause.PLACED,
            at_ms=AT_MS,
        ),
    )


def start(state: ClusterState, key: str, target: str, cause: Cause = Cause.BALANCE) -> int:
    """Start a handoff and return the number started."""
    move = HandoffStart(key, epoch(state, key), target, cause)
    return applied(state, c.StartHandoffs(namespace=NS, moves=(move,))).count


def claim(
    executor: str,
    *claims: tuple[str, int],
    incarnation: str = "",
    is_held: bool = True,
    at_ms: int = AT_MS,
) -> c.AdoptClaims:
    """Claim shards during a claim window. Each claim is a key and its epoch."""
    return c.AdoptClaims(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or f"{executor}-1",
        claims=tuple(Claim(*pair) for pair in claims),
        is_held=is_held,
        at_ms=at_ms,
    )


def ack(
    executor: str,
    incarnation: str = "",
    *,
    released: Iterable[tuple[str, int]] = (),
    prepared: Iterable[tuple[str, int]] = (),
    failed: Iterable[tuple[str, int]] = (),
) -> c.Acknowledge:
    """An executor's acknowledgement. Each item is a shard key and its epoch."""
    return c.Acknowledge(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or f"{executor}-1",
        released=tuple(Claim(*pair) for pair in released),
        prepared=tuple(Claim(*pair) for pair in prepared),
        failed=tuple(Claim(*pair) for pair in failed),
        at_ms=AT_MS,
    )


def release(state: ClusterState, key: str = "0") -> int:
    """Acknowledge, as its owner, that the shard has stopped. Return the number released."""
    owner = shard(state, key).executor or ""
    incarnation = namespace_of(state).executors[owner].incarnation
    return applied(state, ack(owner, incarnation, released=[(key, epoch(state, key))])).count


def overdue(state: ClusterState, key: str = "0") -> int:
    """Mark the shard's release as overdue, and return the number marked."""
    claims = (Claim(key, epoch(state, key)),)
    return applied(state, c.MarkOverdue(namespace=NS, claims=claims)).count


def finish(state: ClusterState, key: str = "0") -> int:
    """Complete the shard's overdue release, and return the number completed."""
    claims = (Claim(key, epoch(state, key)),)
    return applied(state, c.FinishOverdue(namespace=NS, claims=claims, at_ms=AT_MS)).count


def abort(state: ClusterState, key: str = "0") -> int:
    """Abort the shard's handoff, and return the number aborted."""
    claims = (Claim(key, epoch(state, key)),)
    return applied(state, c.AbortHandoffs(namespace=NS, claims=claims, at_ms=AT_MS)).count


def move(key: str, target: str) -> c.MoveShard:
    return c.MoveShard(namespace=NS, key=key, target=target, at_ms=AT_MS)


def park(key: str, note: str = "poison") -> c.ParkShard:
    return c.ParkShard(namespace=NS, key=key, note=note)


def unpark(key: str) -> c.UnparkShard:
    return c.UnparkShard(namespace=NS, key=key)


def pin(key: str, executor: str, note: str = "cache") -> c.PinShard:
    return c.PinShard(namespace=NS, key=key, executor=executor, note=note)


def unpin(key: str) -> c.UnpinShard:
    return c.UnpinShard(namespace=NS, key=key)


def retire(key: str) -> c.RetireShard:
    return c.RetireShard(namespace=NS, key=key)


def declare(*keys: str) -> c.DeclareShards:
    return c.DeclareShards(namespace=NS, keys=keys)


def drain(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> c.StartDrain:
    return c.StartDrain(
        namespace=NS,
        id=f"drain-{target}",
        kind=kind,
        target=target,
        reason="upgrade",
        by="ops",
        at_ms=AT_MS,
    )


def undrain(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> c.EndDrain:
    return c.EndDrain(namespace=NS, kind=kind, target=target)


def cordon(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> c.StartCordon:
    return c.StartCordon(
        namespace=NS, kind=kind, target=target, reason="noisy", by="ops", at_ms=AT_MS
    )


def uncordon(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> c.EndCordon:
    return c.EndCordon(namespace=NS, kind=kind, target=target)


def set_policy(policy: Policy, version: int | None = None) -> c.SetPolicy:
    return c.SetPolicy(namespace=NS, policy=policy, expected_version=version)


def balancer(**changes: Any) -> Policy:
    """The default policy with these balancer fields."""
    return Policy(balancer=replace(BalancerPolicy(), **changes))
