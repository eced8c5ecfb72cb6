"""Human-readable explanations of placements, moves and skipped passes."""

from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import InitialPlacement
from coordinator.core.model.pools import DEFAULT_POOL
from coordinator.core.model.shard import Cause, Shard
from coordinator.core.planner import (
    BlockedReason,
    Move,
    MoveReason,
    Plan,
    Rejection,
    RejectionRule,
    StopReason,
)

COORDINATOR: Final = "coordinator"
"""The `by` of actions that the leader takes by itself."""

STOPS: Final[Mapping[str, str]] = {
    StopReason.NO_EXECUTORS: "no executor can receive shards",
    StopReason.LEVEL: "the most and least loaded executors are within the allowed gap",
    StopReason.QUIET: "every executor is at or under the quiet mark",
    StopReason.BELOW_HIGH_MARK: "no executor is above the high mark or on its way to the low mark",
    StopReason.BELOW_START_GAP: "no move gains enough to reach balancer.start_gap",
    StopReason.NOTHING_WORTH_IT: "the imbalance exceeds the gap, but no move is worth its cost",
    StopReason.BUDGET: "more moves would help, but a limit on moves is reached",
}

SKIPS: Final[Mapping[str, str]] = {
    "recovering": "the namespace is waiting for executors to report the shards they already run",
    "off": "the balancer is off",
    "dry_run": "the balancer is in dry_run mode",
    "paused": "an operator paused the balancer",
    "no_executors": "the namespace has no executors",
    "mass_failure": "many executors are unresponsive",
    "suspect_executor": "an executor has sent no heartbeat for half a lease",
    "mixed_versions": "a deploy is under way: executors differ in version",
    "restarting": "executors have just restarted, and are about to be filled again",
    "stale_data": "too many shards have no recent load report",
    "listening": "fine tuning waits for a longer sample of the loads",
    "store_failing": "workers cannot use their store",
    "stops_failing": "a shard's stop has failed, and further moves could lose more state",
    "tasks_failing": "most tasks are failing",
    "starts_failing": "shards fail to start, and no start has succeeded since",
}

RESAMPLING: Final = (
    "fine tuning takes a new sample of the loads, as is usual after a relief or a change of load"
)

_HELPFUL: Final = "the shards whose moves would help"  # in a swap, also those of the target

BLOCKS: Final[Mapping[str, str]] = {
    BlockedReason.FLOOR: "its shards are too heavy for any move to help; use larger executors",
    BlockedReason.CAPACITY: "the other executors are too full to take any of its shards",
    BlockedReason.PINNED: f"{_HELPFUL} are pinned",
    BlockedReason.COOLDOWN: f"{_HELPFUL} were moved recently and are in cooldown",
    BlockedReason.BUSY: f"{_HELPFUL} have running work, which balancing never interrupts",
    BlockedReason.BUDGET: "the move budget is used up, or too many handoffs are in flight",
    BlockedReason.RAMP_UP: "the less loaded executors take shards gradually, because they are new"
    " or near their memory limit",
    BlockedReason.IN_FLIGHT: f"{_HELPFUL} are still moving or starting",
    BlockedReason.FAILING: f"{_HELPFUL} have failing tasks or jobs",
    BlockedReason.FAILED_STOP: "recent stops have failed, so those shards stay, and others move one"
    " at a time until stops work",
    BlockedReason.NO_TARGET: "no less loaded executor can receive its shards",
    BlockedReason.CEILING: "the less loaded executors are at their shard or memory ceilings",
    BlockedReason.MEMORY: "the less loaded executors are near the memory limit of their containers",
    BlockedReason.STALE_DATA: f"{_HELPFUL} are not measured yet",
}

_REJECTIONS: Final[Mapping[RejectionRule, str]] = {
    RejectionRule.SOURCE_WAITS: "{source} is unresponsive, evicted or restarting",
    RejectionRule.PINNED: "an operator pinned the shard",
    RejectionRule.IN_FLIGHT: "the shard is being moved already, or is still starting",
    RejectionRule.FAILING: "its task or job is failing",
    RejectionRule.FAILED_STOP: "its last stop has failed",
    RejectionRule.BUSY: "it has running work, or a move was just withdrawn for such work",
    RejectionRule.UNMEASURED: "its load was never reported",
    RejectionRule.COOLDOWN: "it was moved recently and is in cooldown{rest}",
    RejectionRule.QUIET: "{source} has weight {source_before}, at or under the quiet mark",
    RejectionRule.BELOW_HIGH_MARK: "{source} has weight {source_before}, and sheds load only after"
    " it passes the high mark",
    RejectionRule.NOT_OPEN: "{target} cannot receive shards: it is drained, cordoned, leaving,"
    " unresponsive, backed off or near its memory limit",
    RejectionRule.LOAD_VANISHED: "most shards on {target} have lost their load, so it may be broken"
    " and is only a last resort",
    RejectionRule.UNLISTED: "{target} does not list its key",
    RejectionRule.BANNED: "it recently failed on {target}",
    RejectionRule.NO_ROOM: "a ceiling or pool does not allow it on {target}",
    RejectionRule.NOT_COLDER: "{target} is not less loaded: it has weight {target_before}, {source}"
    " has {source_before}",
    RejectionRule.TOO_HEAVY: "it is too heavy: the move would leave {target} at {target_after}"
    " and {source} at {source_after}, which only reverses the imbalance",
    RejectionRule.NOT_URGENT: "the urgent rebalance is for neither {source} nor {target},"
    " so the move is left to fine tuning",
    RejectionRule.NOT_WORTH_IT: "the move would give only {worth} of the required gain:"
    " {source} has weight {source_before} and {target} {target_before}",
    RejectionRule.LIMIT: "{source} or {target} is at its handoff limit, or {target} is new"
    " and still ramping up",
    RejectionRule.CONNECTED: "it has open connections, so shards without any move first",
    RejectionRule.OUTSCORED: "the move would help, but better moves come first",
}

_CAUSES: Final[Mapping[Cause, str]] = {
    Cause.IMPORTED: "an import or a backup named {executor} as its owner",
    Cause.PLACED: "it had no owner, and {executor} was the least loaded available executor",
    Cause.BALANCE: "it was moved from {previous} to balance the load",
    Cause.DRAIN: "it was moved here because {previous} was drained",
    Cause.LEAVING: "it was moved here because {previous} left",
    Cause.LOST: "it was placed here when {previous} was lost",
    Cause.PIN: "it was moved to the executor that it is pinned to",
    Cause.OPERATOR: "an operator moved it here from {previous}",
    Cause.RESTART: "{executor} restarted and got its shards back",
    Cause.FAILED: "it was placed here because it failed on {previous}",
    Cause.LIMIT: "it was moved here from {previous} because of a pool or ceiling",
    Cause.CLAIM: "it was already running here when the cluster lost its state",
}

REMOVALS: Final[Mapping[EventKind, str]] = {
    EventKind.EXECUTOR_LOST: "{executor} was lost",
    EventKind.EXECUTOR_LEFT: "{executor} left",
    EventKind.EXECUTOR_CLOSED: "{executor} was evicted",
}
"""Describes, in a shard's history, the events that removed its owner."""

REASON_CHARS_MAX: Final = 120
"""An operator's reason is cut to this length, because every move repeats it."""


def _format_weights(before: float, after: float) -> tuple[str, str]:
    """Give two weights enough digits to tell them apart, also for a light shard.

    A weight is a load or a shard count, divided by a capacity that may be undeclared.
    """
    digits = next((n for n in range(3, 7) if f"{before:.{n}g}" != f"{after:.{n}g}"), 3)
    return _format_weight(before, digits), _format_weight(after, digits)


def _format_weight(weight: float, digits: int) -> str:
    """Round to significant digits. Like the dashboard's loads, the result has no exponent."""
    rounded = Decimal(f"{round(weight, 12):.{digits}g}")
    return f"{rounded:f}"


def describe_vanished_load(executor: str, former: float, present: float) -> str:
    """Name an executor with the former and the present load of its shards."""
    return f"{executor} (from {_format_weight(former, 3)} to {_format_weight(present, 2)})"


def describe_least_gaps(gaps: Mapping[str, float]) -> str:
    """Say how far recent moves have widened the gaps of these pools."""
    sizes = ", ".join(
        f"{gap:.0%} of the mean load" + ("" if pool == DEFAULT_POOL else f" in pool {pool!r}")
        for pool, gap in sorted(gaps.items())
    )
    return f"recent moves have widened the gap that is worth a move to {sizes}"


def describe_stop(plan: Plan) -> str:
    """Say why a plan has no further moves."""
    why = STOPS[plan.stop]
    return f"{why}; {describe_least_gaps(plan.least_gaps)}" if plan.least_gaps else why


def describe_move(move: Move) -> str:
    """Describe the purpose and effect of a balancing move."""
    source = " to ".join(_format_weights(move.source_before, move.source_after))
    target = " to ".join(_format_weights(move.target_before, move.target_after))
    effect = f"it takes {move.source} from {source} in weight and {move.target} from {target}"
    if move.is_source_full:
        return f"{move.source} has no time left: {effect}"
    match move.reason:
        case MoveReason.SWAP:
            return f"in exchange for {move.swap_with} {effect}"
        case MoveReason.MAKE_ROOM:
            return f"{move.source} is at a ceiling and needs room for a shard with more load"
        case MoveReason.LEVEL_IDLE:
            return (
                f"idle shards had piled up on {move.source}: this one has almost no load and"
                f" goes to {move.target}, which has fewer"
            )
        case _:
            return effect


def describe_required_move(cause: Cause, source: str, target: str, reason: str) -> str:
    """Describe a move for a drain, shutdown, pin or limit. `reason` is the operator's."""
    if cause is Cause.PIN:
        return f"it was on {source}"
    chosen = f"{target} was the least loaded available executor"
    return f"{reason[:REASON_CHARS_MAX]}; {chosen}" if reason else chosen


def describe_rejection(rejection: Rejection, *, cooldown_s: float = 0.0) -> str:
    """Describe why a move is not made."""
    source_before, source_after = _format_weights(rejection.source_before, rejection.source_after)
    target_before, target_after = _format_weights(rejection.target_before, rejection.target_after)
    return _REJECTIONS[rejection.rule].format(
        source=rejection.source,
        target=rejection.target,
        source_before=source_before,
        source_after=source_after,
        target_before=target_before,
        target_after=target_after,
        worth=f"{rejection.worth:.0%}",
        rest=f" for {cooldown_s:.0f} s more" if cooldown_s > 0.0 else "",
    )


def describe_assignment(shard: Shard, first: InitialPlacement = InitialPlacement.LOAD) -> str:
    """Describe the cause of a shard's last assignment. `first` is the initial placement policy."""
    if shard.cause is Cause.PLACED and shard.previous is not None:
        return (
            f"it was left without an owner by {shard.previous}, and {shard.executor} was the least"
            " loaded available executor"
        )
    if shard.cause is Cause.PLACED and first is InitialPlacement.HASH:
        return f"it had no owner, and its key hashes to {shard.executor}"
    return _CAUSES[shard.cause].format(
        executor=shard.executor, previous=shard.previous or "a removed executor"
    )
