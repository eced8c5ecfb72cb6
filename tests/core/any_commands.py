"""Generates random state machine commands for the property tests, mostly with valid names.

Each field is drawn from `_POOLS` by its name, and a value that is repeated there is more likely. A
random epoch or incarnation would almost never be current, so commands contain placeholders, which
`resolve_placeholders` replaces from the state: epochs 0 and 1 mean a shard's current and previous
epoch, and the incarnations `now` and `old` mean the registered one and its predecessor.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, get_args

from hypothesis import strategies as st

from coordinator.core.commands import (
    AbortHandoffs,
    Acknowledge,
    AssignShards,
    BeginRestore,
    CloseIncarnation,
    ClusterCommand,
    Command,
    CreateNamespace,
    DeclareShards,
    EndCordon,
    EndDrain,
    EndReservation,
    EndShards,
    Entry,
    FailedStop,
    FinishOverdue,
    ImportedShard,
    ImportShards,
    InheritShards,
    JoinExecutor,
    MarkOverdue,
    MarkSilent,
    MoveShard,
    NamespaceCommand,
    Once,
    ProceedMassFailure,
    RestoreRecords,
    StartHandoffs,
    Stray,
    UndoAction,
    UnparkShard,
)
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.balance_series import BalancePoint
from coordinator.core.model.events import StopFailure
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    CloseCause,
    ExecutorProfile,
    ExecutorStatus,
    HandoffStart,
    Incarnation,
    NamespaceKind,
    Pause,
    Placement,
    TargetKind,
)
from coordinator.core.state_machine import ClusterState
from tests.core.command_builders import NS

EXECUTORS = ("a", "b", "c")
NOW, OLD = "now", "old"
NEW_INCARNATIONS = tuple(str(number) for number in range(1, 40))
INCARNATIONS = (NOW,) * 20 + (OLD,) * 10 + NEW_INCARNATIONS[:10]
KEYS = ("0", "1", "2", "x")
HOSTS = ("h1", "h2")
PRESENT, BEFORE = 0, 1
"""Placeholders for a shard's current and previous epoch."""
NEWEST_ACTION = 0
"""A placeholder for the latest operator action."""

Pick = Callable[[Sequence[Any]], Any]
"""Chooses an item: through Hypothesis for shrinking, or from a seed for long histories."""

_POOLS: dict[str, Sequence[Any]] = {
    "namespace": (NS,) * 30 + ("other",),
    "executor": EXECUTORS,
    "incarnation": INCARNATIONS,
    "predecessor": (OLD,) * 9 + NEW_INCARNATIONS[:1],
    "predecessor_dead": ("",) * 4 + (NOW, OLD),
    "at_ms": (0, 1, 2, -1),
    "expected_version": (None, None, 1, 2),
    "policy_version": (1, 2, 3),
    "key": KEYS,
    "note": ("", "why"),
    "replaces_auto_park": (False, True),
    "replaces_expiry": (False, True),
    "are_temporary": (False, True, True),
    "records_failures": (False, True),
    "stops": (
        (),
        (FailedStop("0", 7, StopFailure.ERROR, "disk full"),),
        tuple(FailedStop(key, 7, StopFailure.UNFINISHED) for key in NEW_INCARNATIONS),
    ),
    "is_idle": (False, True),
    "is_crash": (False, True, True),
    "is_batched": (False, False, True),
    "count": (-1, 0, 2, 50),
    "withhold_at": (0, 0, 1, 2, 3),
    "strikes": (0, 1, 2),
    "strays": (
        (),
        *((Stray(key=k, executor="a", epoch=7, other=o),) for k in KEYS for o in (None, "b")),
    ),
    "id": ("", "d1"),
    "reason": ("", "why"),
    "by": ("", "ops"),
    "executors": ((), EXECUTORS[:2]),
    "silent": (3, 0),
    "total": (3, 5),
    "until_ms": (None, 1),
    "targets": (
        (),
        tuple((TargetKind.EXECUTOR, name) for name in EXECUTORS),
        tuple((TargetKind.HOST, name) for name in HOSTS),
    ),
    "event": (NEWEST_ACTION, NEWEST_ACTION, NEWEST_ACTION, 1),
    "claimed": (None,) * 6 + (0, 999, 2_000),
    "created_revision": (1, 1, 1, 2),
    "is_held": (True, True, False),
    "force": (False, True),
    "shard_count": (3, 3, 0, -1, 2**62),
    "cluster_id": ("one", "two", ""),
    "former_id": ("cluster", "one", ""),
    "epoch_base": (1_000, 0, -1, 2**53 - 1, 2**53, 2**63 - 1),
    "outdated_id": ("", "cluster"),
    "only_seals": (False, False, False, True),
    "above": (0, 1_001, 5_000, -1, 2**53),
    "silent_s": (0.0, 3.0),
    "target": EXECUTORS + HOSTS,
    "node": ("n1", "n2", ""),
    "raft": ("10.0.0.1:1", "10.0.0.2:1", ""),
    "api": ("http://a", "http://b"),
    "policy": tuple(
        Policy(lease_ttl_s=ttl_s, handoff=HandoffPolicy(warmup=warmup), max_shards=most)
        for ttl_s in (10.0, 1.0)
        for warmup in (True, False)
        for most in (1_000_000, 3, 0)
    )
    + (Policy(idle_shard_ttl_s=5.0),) * 3,
    "profile": tuple(
        ExecutorProfile(host=host, status=status, back_within_s=back_within_s, version=version)
        for status, back_within_s in 6 * ((ExecutorStatus.ACTIVE, 0.0),)
        + ((ExecutorStatus.LEAVING, 0.0), (ExecutorStatus.LEAVING, 9.0))
        for host, version in zip(HOSTS, ("v1", "v2"), strict=True)
    ),
    "reserve_s": (5.0, 0.0, -1.0),
    "wait_until_ms": (0, 5),
    "pause": (None, Pause(reason="why", by="ops", since_ms=0, until_ms=1)),
    "drains": (
        (),
        (Drain(id="d", kind=TargetKind.HOST, target="h1", reason="", by="", since_ms=0),),
    ),
    "cordons": ((), (Cordon(kind=TargetKind.EXECUTOR, target="a", reason="", by="", since_ms=0),)),
    "sweep_ms": (1, 1, 2),
    "number": (0, 0, 1, 2),
    "chunk": (b"", b"x"),
    "is_last": (False, True),
    "lease_s": (0.0, 0.0, 10.0, 60.0),
    "point": (None, BalancePoint(1, 2.0, 1.0, 0.5, 0.3, 4), BalancePoint(2, 2.0, 1.0, 0.5, 0.3, 4)),
}
_EPOCHS = (PRESENT,) * 6 + (BEFORE, 7, 2**53)


def _field(kind: type[Command], name: str, pick: Pick) -> Any:  # noqa: PLR0911
    """Draw a value for the field `name` of the command class `kind`."""
    match name:
        case "incarnation" if kind is JoinExecutor:
            return pick((pick(NEW_INCARNATIONS), pick(NEW_INCARNATIONS), pick(INCARNATIONS)))
        case "cause":
            return pick(tuple(CloseCause if kind is CloseIncarnation else Cause))
        case "kind":
            return pick(
                tuple(NamespaceKind if kind in (CreateNamespace, BeginRestore) else TargetKind)
            )
        case "target" if kind is MoveShard:
            return pick(EXECUTORS)
        case "shards" if kind in (ImportShards, RestoreRecords):
            return tuple(
                ImportedShard(
                    key=pick(KEYS),
                    executor=pick((None, *EXECUTORS)),
                    pin=pick((None, None, "", "a")),
                    park_note=pick((None, None, None, "why")),
                    is_temporary=pick((None, False, True)),
                )
                for _ in range(pick((0, 1, 3)))
            )
        case "keys" | "pins" | "reset":
            return tuple(pick(KEYS) for _ in range(pick((0, 1, 2, 4))))
        case "claims" | "released" | "prepared" | "failed":
            return tuple(Claim(pick(KEYS), pick(_EPOCHS)) for _ in range(pick((0, 1, 1, 3))))
        case "placements":
            return tuple(Placement(pick(KEYS), pick(EXECUTORS)) for _ in range(pick((0, 5, 5))))
        case "given_up" | "incarnations":
            return tuple(
                Incarnation(pick(EXECUTORS), pick(INCARNATIONS)) for _ in range(pick((0, 1, 3)))
            )
        case "moves":
            return tuple(
                HandoffStart(pick(KEYS), pick(_EPOCHS), pick(EXECUTORS), pick(tuple(Cause)))
                for _ in range(pick((0, 2, 4)))
            )
        case "sizes":
            return ((pick(_POOLS["key"]), pick((0, 3, 40))),)
        case _:
            return pick(_POOLS[name])


# Favor the commands that assign and move shards.
_FREQUENT_KINDS = (
    JoinExecutor,
    AssignShards,
    StartHandoffs,
    Acknowledge,
    Acknowledge,
    InheritShards,
    InheritShards,
    AssignShards,
    StartHandoffs,
    MarkOverdue,
    FinishOverdue,
    EndDrain,
    EndCordon,
    DeclareShards,
    UnparkShard,
    UndoAction,
)
NAMESPACE_KINDS: tuple[type[Command], ...] = get_args(NamespaceCommand)
CLUSTER_KINDS: tuple[type[Command], ...] = get_args(ClusterCommand)
_WEIGHTED_KINDS = NAMESPACE_KINDS + 6 * _FREQUENT_KINDS


def any_command(pick: Pick, kinds: Sequence[type[Command]] = _WEIGHTED_KINDS) -> Command:
    """Any command to a namespace."""
    kind: type[Command] = pick(kinds)
    return kind(**{name: _field(kind, name, pick) for name in kind.__dataclass_fields__})


def any_entry(pick: Pick) -> Entry:
    """Anything that the log may carry."""
    command = any_command(
        pick, pick((_WEIGHTED_KINDS, _WEIGHTED_KINDS, _WEIGHTED_KINDS, CLUSTER_KINDS))
    )
    if pick((False, False, False, True)):
        # `Once` wraps a command with an idempotency key and a digest of its request.
        return Once(key=pick(("k1", "k2")), digest=pick(("d1", "d1", "d2")), command=command)
    return command


@st.composite
def commands(draw: st.DrawFn) -> Command:
    """Any command to a namespace, as Hypothesis draws it."""
    return any_command(lambda pool: draw(st.sampled_from(pool)))


@st.composite
def entries(draw: st.DrawFn) -> Entry:
    """Anything that the log may carry, as Hypothesis draws it."""
    return any_entry(lambda pool: draw(st.sampled_from(pool)))


def resolve_placeholders(entry: Entry, state: ClusterState) -> Entry:
    """Replace the entry's placeholders with the state's epochs, incarnations and action ids."""
    if isinstance(entry, Once):
        command = resolve_placeholders(entry.command, state)
        assert not isinstance(command, Once)
        return replace(entry, command=command)
    entry = _resolve_incarnations(entry, state)
    match entry:
        case StartHandoffs():
            return replace(
                entry,
                moves=tuple(
                    replace(m, epoch=_resolve_epoch(state, m.key, m.epoch)) for m in entry.moves
                ),
            )
        case AbortHandoffs() | MarkOverdue() | FinishOverdue() | EndShards():
            return replace(entry, claims=_resolve_claims(state, entry.claims))
        case ProceedMassFailure():
            return replace(
                entry,
                given_up=tuple(
                    _resolve_incarnation(state, incarnation) for incarnation in entry.given_up
                ),
            )
        case MarkSilent():
            incarnations = tuple(
                _resolve_incarnation(state, incarnation) for incarnation in entry.incarnations
            )
            return replace(entry, incarnations=incarnations)
        case UndoAction(event=event) if event == NEWEST_ACTION:
            return replace(entry, event=_newest_action(state))
        case Acknowledge():
            return replace(
                entry,
                released=_resolve_claims(state, entry.released),
                prepared=_resolve_claims(state, entry.prepared),
                failed=_resolve_claims(state, entry.failed),
            )
        case _:
            return entry


def _resolve_incarnations(command: Command, state: ClusterState) -> Command:
    namespace = state.namespaces.get(NS)
    record = None
    if namespace is not None:
        record = namespace.executors.get(getattr(command, "executor", ""))
    # Arbitrary incarnations stand in if the executor is not registered.
    names = {NOW: "1", OLD: "2"}
    if namespace is not None and isinstance(command, EndReservation):
        reservation = namespace.reservations.get(command.executor)
        names[NOW] = "1" if reservation is None else reservation.incarnation
    elif record is not None:
        names = {NOW: record.incarnation, OLD: record.predecessor or "none"}
    fields = ("incarnation", "predecessor", "predecessor_dead")
    present = {name: getattr(command, name) for name in fields if hasattr(command, name)}
    return replace(command, **{name: names.get(item, item) for name, item in present.items()})


def _resolve_incarnation(state: ClusterState, incarnation: Incarnation) -> Incarnation:
    namespace = state.namespaces.get(NS)
    record = None if namespace is None else namespace.executors.get(incarnation.executor)
    is_now = record is not None and incarnation.incarnation == NOW
    return (
        Incarnation(incarnation.executor, record.incarnation) if record and is_now else incarnation
    )


def _newest_action(state: ClusterState) -> int:
    """The id of the latest event that can be undone: one that records the former state."""
    namespace = state.namespaces.get(NS)
    events = () if namespace is None else namespace.events
    return max((event.id for event in events if event.former is not None), default=NEWEST_ACTION)


def _resolve_claims(state: ClusterState, claims: Sequence[Claim]) -> tuple[Claim, ...]:
    return tuple(
        Claim(claim.key, _resolve_epoch(state, claim.key, claim.epoch)) for claim in claims
    )


def _resolve_epoch(state: ClusterState, key: str, epoch: int) -> int:
    namespace = state.namespaces.get(NS)
    shard = None if namespace is None else namespace.shards.get(key)
    if shard is None or epoch not in (PRESENT, BEFORE):
        return epoch
    return shard.epoch if epoch == PRESENT else max(0, shard.epoch - 1)
