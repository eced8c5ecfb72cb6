"""Generates random state machine commands for the property tests, mostly with valid names.

Each field is drawn from `_VALUES_BY_FIELD` by its name, and a value that is repeated there is more
likely. A random epoch or incarnation would almost never be current, so commands contain
placeholders such as `CURRENT_EPOCH`. A test calls `resolve_placeholders` just before it applies a
command, which replaces them with the values in the state at that moment.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, get_args

from hypothesis import strategies as st

from coordinator.core import commands
from coordinator.core.model.actions import Cordon, Drain
from coordinator.core.model.balance_series import BalancePoint, OwnedBalance
from coordinator.core.model.drained import BackoffMark
from coordinator.core.model.events import StopFailure
from coordinator.core.model.jobs import JobRecord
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
from coordinator.core.model.wakes import Wake
from tests.core.command_builders import NS
from tests.core.placeholders import (
    CURRENT_EPOCH,
    CURRENT_INCARNATION,
    NEWEST_ACTION,
    PREVIOUS_EPOCH,
    PREVIOUS_INCARNATION,
)

EXECUTORS = ("a", "b", "c")
NEW_INCARNATIONS = tuple(str(number) for number in range(1, 40))
INCARNATIONS = (CURRENT_INCARNATION,) * 20 + (PREVIOUS_INCARNATION,) * 10 + NEW_INCARNATIONS[:10]
KEYS = ("0", "1", "2", "x")
HOSTS = ("h1", "h2")

Pick = Callable[[Sequence[Any]], Any]
"""Chooses an item: through Hypothesis for shrinking, or from a seed for long histories."""

_POLICIES = tuple(
    Policy(lease_ttl_s=ttl_s, handoff=HandoffPolicy(warmup=warmup), max_shards=max_shards)
    for ttl_s in (10.0, 1.0)
    for warmup in (True, False)
    for max_shards in (1_000_000, 3, 0)
) + 3 * (Policy(idle_shard_ttl_s=5.0),)
_ACTIVE = ExecutorProfile(host="h1", status=ExecutorStatus.ACTIVE)
_LEAVING = replace(_ACTIVE, status=ExecutorStatus.LEAVING)
_RESTARTING = replace(_LEAVING, back_within_s=9.0)
_PROFILES = tuple(
    replace(profile, host=host, version=version)
    for profile in 6 * (_ACTIVE,) + (_LEAVING, _RESTARTING)
    for host, version in (("h1", "v1"), ("h2", "v2"))
)
_STRAYS = tuple(
    commands.Stray(key=key, executor="a", epoch=7, other=other)
    for key in KEYS
    for other in (None, "b")
)
_BALANCE_POINT = BalancePoint(at_ms=1, hottest=2.0, mean=1.0, coldest=0.5, spread=0.3, executors=4)

# The command classes document these fields.
# The values are arbitrary. Some are invalid on purpose, such as empty names, negative numbers
# and epochs too large to be exact in JSON (from 2**53).
_VALUES_BY_FIELD: dict[str, Sequence[Any]] = {
    "namespace": (NS,) * 30 + ("other",),
    "executor": EXECUTORS,
    "incarnation": INCARNATIONS,
    "predecessor": (PREVIOUS_INCARNATION,) * 9 + NEW_INCARNATIONS[:1],
    "predecessor_dead": ("",) * 4 + (CURRENT_INCARNATION, PREVIOUS_INCARNATION),
    "at_ms": (0, 1, 2, -1),
    "expected_version": (None, None, 1, 2),
    "policy_version": (1, 2, 3),
    "key": KEYS,
    "note": ("", "why"),
    "replaces_auto_park": (False, True),
    "creates": (False, True),
    "replaces_expiry": (False, True),
    "are_temporary": (False, True, True),
    "records_failures": (False, True),
    "stops": (
        (),
        (commands.FailedStop("0", 7, StopFailure.ERROR, "disk full"),),
        tuple(
            commands.FailedStop(str(number), 7, StopFailure.UNFINISHED) for number in range(1, 40)
        ),
    ),
    "is_idle": (False, True),
    "needs_confirmation": (False, True, True),
    "cancels_wakes": (False, False, True),
    "is_own_timeout": (False, True),
    "has_wakes": (False, True),
    "clock_lead_ms": (0, 0, 1),
    "only_asleep": (False, False, True),
    "is_crash": (False, True, True),
    "is_batched": (False, False, True),
    "has_exited": (False, False, True),
    "why": ("", "why"),
    "count": (-1, 0, 2, 50),
    "withhold_at": (0, 0, 1, 2, 3),
    "strikes": (0, 1, 2),
    "strays": ((), *((stray,) for stray in _STRAYS)),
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
    "epoch_floor": (0,) * 6 + (5_000, -1, 2**53),
    "outdated_id": ("", "cluster"),
    "only_seals": (False, False, False, True),
    "above": (0, 1_001, 5_000, -1, 2**53),
    "silent_s": (0.0, 3.0),
    "target": EXECUTORS + HOSTS,
    "node": ("n1", "n2", ""),
    "raft": ("10.0.0.1:1", "10.0.0.2:1", ""),
    "api": ("http://a", "http://b"),
    "policy": _POLICIES,
    "profile": _PROFILES,
    "reserve_s": (5.0, 0.0, -1.0),
    "wait_until_ms": (0, 5),
    "pause": (None, Pause(reason="why", by="ops", since_ms=0, until_ms=1)),
    "drains": (
        (),
        (Drain(id="d", kind=TargetKind.HOST, target="h1", reason="", by="", since_ms=0),),
        tuple(
            Drain(id="d", kind=kind, target=target, reason="", by="", since_ms=0, is_restored=True)
            for kind, target in ((TargetKind.HOST, "h1"), (TargetKind.EXECUTOR, "a"))
        ),
    ),
    "makes_standby": (False, True),
    "saved_at_ms": (0, 5),
    "is_recovery": (False, True),
    "cordons": ((), (Cordon(kind=TargetKind.EXECUTOR, target="a", reason="", by="", since_ms=0),)),
    "sweep_ms": (1, 1, 2),
    "number": (0, 0, 1, 2),
    "chunk": (b"", b"x"),
    "is_last": (False, True),
    "lease_s": (0.0, 0.0, 10.0, 60.0),
    "records_result": (False, True, True),
    "point": (
        None,
        _BALANCE_POINT,
        replace(_BALANCE_POINT, at_ms=2, owned=OwnedBalance(2.0, 1.0, 0.0, 1.0)),
    ),
}
_EPOCHS = (CURRENT_EPOCH,) * 6 + (PREVIOUS_EPOCH, 7, 2**53)


def _draw_field(kind: type[commands.Command], name: str, pick: Pick) -> Any:  # noqa: PLR0911
    """Draw a value for the field `name` of the command class `kind`.

    The numbers in `range(pick(...))` are the possible lengths of a tuple.
    """
    match name:
        case "incarnation" if kind is commands.JoinExecutor:
            # A join mostly brings a new incarnation.
            return pick((pick(NEW_INCARNATIONS), pick(NEW_INCARNATIONS), pick(INCARNATIONS)))
        case "cause":
            return pick(tuple(CloseCause if kind is commands.CloseIncarnation else Cause))
        case "kind":
            creates_namespace = kind in (commands.CreateNamespace, commands.BeginRestore)
            return pick(tuple(NamespaceKind if creates_namespace else TargetKind))
        case "target" if kind is commands.MoveShard:
            return pick(EXECUTORS)
        case "shards" if kind in (commands.ImportShards, commands.RestoreRecords):
            return tuple(
                commands.ImportedShard(
                    key=pick(KEYS),
                    executor=pick((None, *EXECUTORS)),
                    pin=pick((None, None, "", "a")),
                    park_note=pick((None, None, None, "why")),
                    park_until_ms=pick((None, None, 1)),
                    is_temporary=pick((None, False, True)),
                )
                for _ in range(pick((0, 1, 3)))
            )
        case "keys" | "pins" | "parks" | "reset" | "recovered" | "never_started":
            return tuple(pick(KEYS) for _ in range(pick((0, 1, 2, 4))))
        case "claims" | "released" | "prepared" | "failed" | "clean_stops":
            return tuple(Claim(pick(KEYS), pick(_EPOCHS)) for _ in range(pick((0, 1, 1, 3))))
        case "ends":
            return tuple(
                commands.ConfirmedEnd(
                    key, pick(_EPOCHS), pick((None, 1, 9)), 0, pick((False, True))
                )
                for key in pick(((), KEYS))
            )
        case "wakes":
            return pick(((), ((pick(KEYS), Wake(pick((1, 9)))),)))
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
        case "jobs" if kind is commands.RecordJobs:
            return ("sync",)
        case "jobs" | "records":
            return ((pick(KEYS), JobRecord(pick(("sync", "old")), 9, pick((0, 5, 2**50)))),)
        case "failing" | "interrupted":
            return ((pick(KEYS), pick((0.0, 30.0) if name == "failing" else (False, True))),)
        case "parts" if kind is commands.MarkFailures:
            return pick(((), tuple((key, (("task", pick((1, 2))),)) for key in KEYS)))
        case "marks" if kind is commands.MarkBackoffs:
            return pick(((), (BackoffMark(pick(EXECUTORS), 10, pick((None, "sync"))),)))
        case "sizes":
            return ((pick(KEYS), pick((0, 3, 40))),)  # one shard and its memory
        case _:
            return pick(_VALUES_BY_FIELD[name])


# The commands that assign and move shards are drawn more often, and those listed twice even more.
_FREQUENT_KINDS = (
    commands.JoinExecutor,
    commands.AssignShards,
    commands.StartHandoffs,
    commands.Acknowledge,
    commands.Acknowledge,
    commands.InheritShards,
    commands.InheritShards,
    commands.AssignShards,
    commands.StartHandoffs,
    commands.MarkOverdue,
    commands.FinishOverdue,
    commands.EndDrain,
    commands.EndCordon,
    commands.DeclareShards,
    commands.UnparkShard,
    commands.UndoAction,
)
NAMESPACE_KINDS: tuple[type[commands.Command], ...] = get_args(commands.NamespaceCommand)
CLUSTER_KINDS: tuple[type[commands.Command], ...] = get_args(commands.ClusterCommand)
_WEIGHTED_KINDS = NAMESPACE_KINDS + 6 * _FREQUENT_KINDS


def any_command(
    pick: Pick, kinds: Sequence[type[commands.Command]] = _WEIGHTED_KINDS
) -> commands.Command:
    """A command of one of these classes, by default one for a namespace."""
    kind: type[commands.Command] = pick(kinds)
    return kind(**{name: _draw_field(kind, name, pick) for name in kind.__dataclass_fields__})


def any_entry(pick: Pick) -> commands.Entry:
    """Any log entry. A quarter concern the cluster, and a quarter have an idempotency key."""
    command = any_command(pick, kinds=pick(3 * (_WEIGHTED_KINDS,) + (CLUSTER_KINDS,)))
    has_idempotency_key = pick((False, False, False, True))
    if has_idempotency_key:
        return commands.Once(
            key=pick(("k1", "k2")), digest=pick(("d1", "d1", "d2")), command=command
        )
    return command


@st.composite
def entry_strategy(draw: st.DrawFn) -> commands.Entry:
    """`any_entry` as a Hypothesis strategy."""
    return any_entry(lambda values: draw(st.sampled_from(values)))
