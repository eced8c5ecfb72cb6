"""Functions that build state machine commands for the namespace `NS`, without applying them.

Import this module as `cmd`. Unless a call names an incarnation, it is the executor's first one:
executor "e1" has the incarnations "e1-1", "e1-2" and so on, and runs on host "h1".
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorProfile,
    ExecutorStatus,
    NamespaceKind,
    Placement,
    TargetKind,
)

NS = "ns"
AT_MS = 1_700_000_000_000
"""The time at which the commands are issued."""
DEFAULT_POLICY = Policy()


def first_incarnation(executor: str) -> str:
    return f"{executor}-1"


def executor_profile(executor: str = "e1", **changes: Any) -> ExecutorProfile:
    """The profile of executor `eN` on host `hN`, with the given fields replaced."""
    host = "h" + executor.removeprefix("e")
    return replace(ExecutorProfile(host=host, address=f"{host}:1"), **changes)


def create_namespace(
    kind: NamespaceKind = NamespaceKind.OPEN,
    *,
    shard_count: int = 0,
    name: str = NS,
    policy: Policy = DEFAULT_POLICY,
) -> commands.CreateNamespace:
    return commands.CreateNamespace(
        namespace=name, kind=kind, shard_count=shard_count, policy=policy, at_ms=AT_MS
    )


def set_policy(policy: Policy, *, expected_version: int | None = None) -> commands.SetPolicy:
    return commands.SetPolicy(namespace=NS, policy=policy, expected_version=expected_version)


def join(
    executor: str, *, incarnation: str = "", predecessor_dead: str = "", **profile_fields: Any
) -> commands.JoinExecutor:
    """`predecessor_dead` names an earlier incarnation that the new one knows to have exited."""
    return commands.JoinExecutor(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        profile=executor_profile(executor, **profile_fields),
        at_ms=AT_MS,
        predecessor_dead=predecessor_dead,
    )


def update_profile(
    executor: str, *, incarnation: str = "", **profile_fields: Any
) -> commands.UpdateExecutor:
    return commands.UpdateExecutor(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        profile=executor_profile(executor, **profile_fields),
    )


def announce_leaving(executor: str, *, back_within_s: float = 0.0) -> commands.UpdateExecutor:
    return update_profile(executor, status=ExecutorStatus.LEAVING, back_within_s=back_within_s)


def inherit_shards(executor: str, *, predecessor: str = "") -> commands.InheritShards:
    """Transfers the shards of an earlier incarnation to the executor's current one."""
    return commands.InheritShards(
        namespace=NS,
        executor=executor,
        predecessor=predecessor or first_incarnation(executor),
        at_ms=AT_MS,
    )


def evict(executor: str, *, incarnation: str = "") -> commands.EvictExecutor:
    """Without `incarnation`, this evicts whichever incarnation is registered."""
    return commands.EvictExecutor(namespace=NS, executor=executor, incarnation=incarnation)


def close_incarnation(
    executor: str,
    *,
    new_owners: Iterable[tuple[str, str]] = (),
    incarnation: str = "",
    cause: CloseCause = CloseCause.EXPIRED,
    reserve_s: float = 0.0,
) -> commands.CloseIncarnation:
    """Ends an incarnation. Each item of `new_owners` is a shard key and its next executor.

    Freed shards stay reserved for the executor's next incarnation for `reserve_s`.
    """
    return commands.CloseIncarnation(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        cause=cause,
        placements=tuple(Placement(key, new_owner) for key, new_owner in new_owners),
        at_ms=AT_MS,
        reserve_s=reserve_s,
    )


def continue_removal(
    executor: str,
    *,
    incarnation: str = "",
    new_owners: Iterable[tuple[str, str]] = (),
    at_ms: int = AT_MS,
) -> commands.ContinueRemoval:
    """Reassigns the next batch of a closed incarnation's shards."""
    return commands.ContinueRemoval(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        placements=tuple(Placement(key, new_owner) for key, new_owner in new_owners),
        at_ms=at_ms,
    )


def end_reservation(executor: str, *, incarnation: str = "") -> commands.EndReservation:
    return commands.EndReservation(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        at_ms=AT_MS,
    )


def _to_claims(pairs: Iterable[tuple[str, int]]) -> tuple[Claim, ...]:
    return tuple(Claim(key, epoch) for key, epoch in pairs)


def adopt_claims(
    executor: str,
    *claims: tuple[str, int],
    incarnation: str = "",
    is_held: bool = True,
    at_ms: int = AT_MS,
) -> commands.AdoptClaims:
    """Records what an executor reports in a claim window. Each claim is a key and its epoch.

    `is_held` is false if the executor stopped the shards when its lease expired.
    """
    return commands.AdoptClaims(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        claims=_to_claims(claims),
        is_held=is_held,
        at_ms=at_ms,
    )


def acknowledge(
    executor: str,
    *,
    incarnation: str = "",
    released: Iterable[tuple[str, int]] = (),
    prepared: Iterable[tuple[str, int]] = (),
    failed: Iterable[tuple[str, int]] = (),
    clean_stops: Iterable[tuple[str, int]] = (),
) -> commands.Acknowledge:
    """Reports the shards that an executor stopped, warmed up for a handoff or failed to start.

    Each item of the lists is a shard key and its epoch.
    """
    return commands.Acknowledge(
        namespace=NS,
        executor=executor,
        incarnation=incarnation or first_incarnation(executor),
        released=_to_claims(released),
        prepared=_to_claims(prepared),
        failed=_to_claims(failed),
        clean_stops=_to_claims(clean_stops),
        at_ms=AT_MS,
    )


def assign_shards(*placements: tuple[str, str], at_ms: int = AT_MS) -> commands.AssignShards:
    """Each placement is a shard key and its executor."""
    return commands.AssignShards(
        namespace=NS,
        placements=tuple(Placement(key, executor) for key, executor in placements),
        cause=Cause.PLACED,
        at_ms=at_ms,
    )


def import_shards(*rows: commands.ImportedShard, wait_until_ms: int = 0) -> commands.ImportShards:
    """Creates shards from a list. They wait until `wait_until_ms` for the owners that it names."""
    return commands.ImportShards(
        namespace=NS, shards=rows, wait_until_ms=wait_until_ms, by="ops", at_ms=AT_MS
    )


def declare_shards(*keys: str) -> commands.DeclareShards:
    return commands.DeclareShards(namespace=NS, keys=keys)


def move_shard(key: str, target: str) -> commands.MoveShard:
    return commands.MoveShard(namespace=NS, key=key, target=target, at_ms=AT_MS)


def park(key: str, *, note: str = "poison") -> commands.ParkShard:
    return commands.ParkShard(namespace=NS, key=key, note=note)


def unpark(key: str) -> commands.UnparkShard:
    return commands.UnparkShard(namespace=NS, key=key)


def pin(key: str, executor: str, *, note: str = "cache") -> commands.PinShard:
    return commands.PinShard(namespace=NS, key=key, executor=executor, note=note)


def unpin(key: str) -> commands.UnpinShard:
    return commands.UnpinShard(namespace=NS, key=key)


def retire(key: str) -> commands.RetireShard:
    return commands.RetireShard(namespace=NS, key=key)


def drain(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> commands.StartDrain:
    return commands.StartDrain(
        namespace=NS,
        id=f"drain-{target}",
        kind=kind,
        target=target,
        reason="upgrade",
        by="ops",
        at_ms=AT_MS,
    )


def drain_with_result(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> commands.StartDrain:
    """A drain as it begins from format 6 on."""
    return replace(drain(target, kind), records_result=True)


def undrain(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> commands.EndDrain:
    return commands.EndDrain(namespace=NS, kind=kind, target=target)


def cordon(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> commands.StartCordon:
    return commands.StartCordon(
        namespace=NS, kind=kind, target=target, reason="noisy", by="ops", at_ms=AT_MS
    )


def uncordon(target: str, kind: TargetKind = TargetKind.EXECUTOR) -> commands.EndCordon:
    return commands.EndCordon(namespace=NS, kind=kind, target=target)


def pause_balancer(
    *, reason: str = "maintenance", at_ms: int = AT_MS, until_ms: int | None = None
) -> commands.PauseBalancer:
    return commands.PauseBalancer(
        namespace=NS, reason=reason, by="ops", at_ms=at_ms, until_ms=until_ms
    )


def undo(event_id: int, *, reason: str = "", at_ms: int = AT_MS) -> commands.UndoAction:
    """Reverses the operator action that emitted this event."""
    return commands.UndoAction(namespace=NS, event=event_id, reason=reason, by="ops", at_ms=at_ms)


def with_idempotency_key(
    command: commands.Command, key: str = "key", *, request_digest: str = "digest"
) -> commands.Once:
    """`request_digest` identifies the request, so that a key's reuse for another one is noticed."""
    return commands.Once(key=key, digest=request_digest, command=command)
