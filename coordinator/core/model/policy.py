"""The policy of a namespace: each field's type, default, bounds and description.

Input validation, OpenAPI and the configuration reference are derived from these declarations. To
add a field, declare it here with `since` set to an unreleased format, add it to the kit's policy
view, and run `make rewrite`.
"""

from dataclasses import dataclass, field, fields
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from coordinator.core.model.formats import FIRST_FORMAT, since_format
from coordinator.core.model.pools import Pool

SHARDS_MAX: Final = 1_000_000
"""The hard limit per namespace, so that one command cannot exhaust the memory of every node."""

MEMORY_MAX: Final = 2**53 - 1
"""The highest memory value: the largest integer that is safe for every JSON reader."""

MASS_FAILURE_RATIO: Final = 0.5
MASS_FAILURE_HOLD_S: Final = 60.0
"""The defaults of the policy fields with these names."""

_DAY_S: Final = 86_400.0


def _setting[T](
    default: T,
    description: str,
    *,
    since: int = FIRST_FORMAT,
    null_alias: str = "",
    **bounds: float,
) -> T:
    """Declare a policy field.

    `since` is the storage format that introduced it; see `formats`. `null_alias` is a word accepted
    for None, which TOML cannot express. `bounds` (`gt`, `ge`, `le`) apply to user input only.
    """
    metadata = {"description": description, "bounds": bounds, "null_alias": null_alias}
    return field(default=default, metadata=metadata | since_format(since))


class BalancerMode(StrEnum):
    """Whether the balancer moves shards. Drains and failover work in every mode."""

    OFF = "off"
    ON = "on"
    DRY_RUN = "dry_run"


class BalanceBy(StrEnum):
    """What the balancer evens out."""

    AUTO = "auto"
    LOAD = "load"
    COUNT = "count"


class BudgetScope(StrEnum):
    """Which balancing moves the move budget limits."""

    AUTO = "auto"
    TUNING = "tuning"
    ALL = "all"


class FixedLimits(StrEnum):
    """Which limits on concurrent moves the user has set."""

    AUTO = "auto"
    TOTAL = "total"
    PER_EXECUTOR = "per_executor"
    BOTH = "both"


TOTAL_LIMIT: Final = "max_in_flight"
EXECUTOR_LIMIT: Final = "max_in_flight_per_executor"
LIMIT_NAMES: Final[dict[FixedLimits, frozenset[str]]] = {
    FixedLimits.AUTO: frozenset(),
    FixedLimits.TOTAL: frozenset({TOTAL_LIMIT}),
    FixedLimits.PER_EXECUTOR: frozenset({EXECUTOR_LIMIT}),
    FixedLimits.BOTH: frozenset({TOTAL_LIMIT, EXECUTOR_LIMIT}),
}


class InitialPlacement(StrEnum):
    """How a shard that never had an owner gets its first one."""

    LOAD = "load"
    HASH = "hash"


class LeaseLoss(StrEnum):
    """What an executor does if its lease expires while no quorum responds."""

    STOP = "stop"
    CONTINUE = "continue"


@dataclass(frozen=True, slots=True, kw_only=True)
class BalancerPolicy:
    """When and how quickly shards are moved to balance load."""

    mode: BalancerMode = _setting(
        BalancerMode.ON,
        "Whether to move shards for balance. `dry_run` only records its plans, which "
        "`shardctl balance history` shows, and restores the placement after a restart of "
        "executors. Drains and failover work in every mode.",
    )
    interval_s: float = _setting(
        5.0,
        "Seconds between balancing passes. A pass over 100,000 shards takes about 0.1 s.",
        ge=0.05,
        le=3600,
    )
    # The default gaps and budgets were chosen on the load traces in bench/data.
    start_gap: float = _setting(
        0.20,
        "Fine tuning starts when one step would close a load gap of this fraction of the mean "
        "load, or a larger gap if a shard exceeds an executor's share. The thresholds for urgent "
        "moves also derive from it.",
        ge=0,
        le=10,
    )
    stop_gap: float = _setting(
        0.10,
        "Once started, balancing continues down to gaps of this size. At most `start_gap`.",
        ge=0,
        le=10,
    )
    quiet_mark: float | None = _setting(
        None,
        "The balancer takes no load off an executor at or below this utilisation (load / "
        "capacity). If unset, and executors declare their capacity, it is 0.25 (of `high_mark`, if "
        "that is below 1), and `shardctl balance now` ignores it.",
        gt=0,
        le=1_000_000_000,
    )
    high_mark: float | None = _setting(
        None,
        "The highest acceptable utilisation. `shardctl balance capacity` sizes the fleet by it, "
        "and a drain that would raise the mean above it is rejected unless forced. It starts "
        "moves only if `low_mark` is set.",
        gt=0,
        le=1_000_000_000,
    )
    smoothing_horizon_s: float = _setting(
        3600.0,
        "Loads are averaged over this period. Cover at least one cycle of your load. Above one "
        "hour, a hot executor triggers urgent moves only if it is saturated.",
        ge=0.1,
        le=30 * _DAY_S,
    )
    cooldown_s: float | None = _setting(
        None,
        "How long balancing leaves a moved shard in place. If unset, fine tuning waits a quarter "
        "of `smoothing_horizon_s` and urgent moves are exempt.",
        ge=0,
        le=30 * _DAY_S,
    )
    move_budget_ratio: float = _setting(
        0.01,
        "The fraction of the shards (at least two) that may move for balance per budget window. "
        "The default budget limits only fine tuning. If you set this or `budget_window_s`, even to "
        "the default value, it also limits urgent moves, unless `budget_scope` is `tuning`.",
        ge=0,
        le=1,
    )
    budget_window_s: float = _setting(
        60.0, "The period of `move_budget_ratio` and `join_ramp_ratio`.", ge=0.1, le=30 * _DAY_S
    )
    max_in_flight: int = _setting(
        32,
        "Maximum concurrent balancing moves, including urgent ones. A move counts until the new "
        "owner has started the shard, for at most 5 minutes. Quick urgent moves raise this "
        "limit, unless you set it, even to the default value.",
        ge=1,
        le=10_000,
    )
    max_in_flight_per_executor: int = _setting(
        4,
        "Maximum concurrent balancing moves to or from one executor. It too grows unless set.",
        ge=1,
        le=10_000,
    )
    load_cost: float = _setting(
        1.0,
        "How much a shard's load counts against moving it. Raise it if heavy shards are costly to "
        "move.",
        ge=0,
        le=100,
    )
    by: BalanceBy = _setting(
        BalanceBy.AUTO,
        "What to balance: load or shard count. `auto` uses load if executors report any, or if "
        "`low_mark` is set.",
        since=2,
    )
    budget_scope: BudgetScope = _setting(
        BudgetScope.AUTO,
        "Which moves the budget limits. `tuning` exempts urgent moves, which fill an underused "
        "executor or relieve an overloaded one. `all` includes them. `auto` means `all` if the "
        "budget differs from the default, and `tuning` otherwise.",
        since=2,
    )
    low_mark: float | None = _setting(
        None,
        "If set, balancing takes load only off an executor whose utilisation has passed "
        "`high_mark`, and only until it is down to this value. It must be below `high_mark`, and "
        "replaces `quiet_mark`. `shardctl balance now` ignores both marks.",
        gt=0,
        le=1_000_000_000,
        since=4,
    )
    fixed_limits: FixedLimits = _setting(
        FixedLimits.AUTO,
        "Which of `max_in_flight` (`total`) and `max_in_flight_per_executor` never grow. Setting "
        "either limit updates this field. `auto` means both if one differs from its default or the "
        "budget limits all moves, and otherwise neither.",
        since=5,
    )

    @property
    def fixed_limit_names(self) -> frozenset[str]:
        """The limits on concurrent moves that quick moves do not raise."""
        both = LIMIT_NAMES[FixedLimits.BOTH]
        changed = {name for name in both if getattr(self, name) != getattr(_DEFAULTS, name)}
        if self.fixed_limits is FixedLimits.AUTO and (changed or self.budget_caps_all):
            return both  # its user may have set the other limit too, or may rely on its default
        return LIMIT_NAMES[self.fixed_limits] | changed

    @property
    def budget_caps_all(self) -> bool:
        """Whether the move budget limits urgent moves as well as fine tuning."""
        if self.budget_scope is not BudgetScope.AUTO:
            return self.budget_scope is BudgetScope.ALL
        return (
            self.move_budget_ratio != _DEFAULTS.move_budget_ratio
            or self.budget_window_s != _DEFAULTS.budget_window_s
        )

    @property
    def effective_cooldown_s(self) -> float:
        """How long fine tuning leaves a moved shard in place."""
        return self.smoothing_horizon_s / 4 if self.cooldown_s is None else self.cooldown_s


_DEFAULTS: Final = BalancerPolicy()


@dataclass(frozen=True, slots=True, kw_only=True)
class HandoffPolicy:
    """How a shard moves between two live executors."""

    warmup: bool = _setting(
        False, "Let the new owner prepare a shard (`on_prepare`) before the old owner stops it."
    )
    release_timeout_s: float = _setting(
        30.0,
        "Time allowed for the old owner to stop a shard, once it is that shard's turn and any wait "
        "for running work is over. After that, its lease on this shard is no longer renewed, and "
        "the shard moves when that lease ends. A warm-up that takes this long is aborted.",
        ge=0.05,
        le=3600,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The settings of a namespace."""

    # Below 0.2 s, an ordinary garbage collection pause would end a lease.
    lease_ttl_s: float = _setting(
        10.0,
        "How long an executor may work after sending its last successful heartbeat. A new "
        "namespace waits this long before assigning shards, in case executors still hold them from "
        "a cluster that lost its state. If you raise the lease through the API, raise it in the "
        "settings file too, or that wait can be too short.",
        ge=0.2,
        le=3600,
    )
    heartbeat_interval_s: float = _setting(
        2.0, "Seconds between heartbeats. At most half of `lease_ttl_s`.", ge=0.05, le=600
    )
    on_lease_loss: LeaseLoss = _setting(
        LeaseLoss.STOP,
        "What an executor does if its lease ends while it reaches no quorum of nodes. With "
        "`continue`, shards keep running through a coordinator outage, but a partition can produce "
        "two owners. Use fencing with it.",
    )
    balancer: BalancerPolicy = field(
        default_factory=BalancerPolicy, metadata={"description": "Load balancing settings."}
    )
    handoff: HandoffPolicy = field(
        default_factory=HandoffPolicy, metadata={"description": "Shard handoff settings."}
    )
    # At 0, any three unresponsive executors would pause failover.
    mass_failure_ratio: float = _setting(
        MASS_FAILURE_RATIO,
        "Failover pauses when this fraction of the executors, and at least three, are "
        "unresponsive, because a network fault is the likely cause. It resumes when they return, "
        "when replacements join, after `mass_failure_hold_s`, or on "
        "`shardctl mass-failure proceed`. The loss of one of several machines does not pause "
        "failover, unless you lower this ratio or raise `mass_failure_hold_s`.",
        gt=0,
        le=1,
    )
    initial_placement: InitialPlacement = _setting(
        InitialPlacement.LOAD,
        "How a new shard gets its first owner. `load` picks the least loaded executor. `hash` "
        "takes blake2s(key) modulo the number of executors, sorted by name as text, so `worker-10` "
        "comes before `worker-2`.",
    )
    initial_hold_s: float = _setting(
        5.0,
        "The first assignment waits until no executor has joined for this long, so that the first "
        "one does not get every shard. The total wait is at most six times this value.",
        ge=0,
        le=600,
    )
    return_window_s: float = _setting(
        30.0,
        "The longest that shards stay reserved, and unavailable, for an executor that leaves with "
        "`back_within_s`. With 0, they are reassigned at once.",
        ge=0,
        le=3600,
    )
    join_ramp_ratio: float = _setting(
        0.25,
        "The fraction of its fair share that a new, empty executor may receive per budget window, "
        "unless no other executor can take the shards. It applies only if it differs from the "
        "default, or if the budget limits all moves (see `balancer.budget_scope`).",
        ge=0.01,
        le=1,
    )
    mixed_version_hold_s: float = _setting(
        600.0,
        "While executors report different versions, shards that must move prefer the newest "
        "version, and only a hot or saturated executor or `shardctl balance now` starts a "
        "rebalance. This lasts at most this long after a version appeared, or the number of "
        "executors of older versions reached a new low.",
        ge=0,
        le=_DAY_S,
    )
    drain_in_flight: int = _setting(
        64,
        "Maximum concurrent handoffs for drains, pins and leaving executors, in addition to those "
        "for balancing. Those that wait for running work do not count. From the default upwards,"
        " a drain follows the pace of its starts. Below it, a drain moves about this many shards"
        " per heartbeat. Lower it if your database has a quota of requests, or if your tasks load"
        " their state outside a block.",
        ge=1,
        le=10_000,
    )
    # At least 2, because one crash implicates all of an executor's shards equally.
    poison_threshold: int | None = _setting(
        3,
        "A shard is parked if it was involved in at least this many crashes or failed starts and "
        "stands out from the other shards. It is retried with backoff. Null (API only) turns "
        "automatic parking off.",
        ge=2,
        le=20,
    )
    max_shards: int = _setting(
        1_000_000, "The maximum number of shards in the namespace.", ge=1, le=SHARDS_MAX
    )
    idle_shard_ttl_s: float | None = _setting(
        None,
        "In an open namespace, a shard that a lookup created is retired once its owner has seen no "
        "use of it for this long. Declared, pinned and parked shards stay.",
        ge=0.5,
        le=365 * _DAY_S,
        since=2,
    )
    mass_failure_hold_s: float | None = _setting(
        MASS_FAILURE_HOLD_S,
        "After this long, a paused failover proceeds as far as the live executors have room. With "
        "`forever` (returned as null), or if `on_lease_loss` is `continue`, only an operator can "
        "make it proceed.",
        ge=0,
        le=30 * _DAY_S,
        null_alias="forever",
        since=2,
    )
    max_shards_per_executor: int | None = _setting(
        None,
        "The most shards that one executor is given. An executor can lower it for itself. A shard "
        "that fits nowhere waits.",
        ge=1,
        le=SHARDS_MAX,
        since=2,
    )
    max_memory_per_executor: int | None = _setting(
        None,
        "The most shard memory that one executor is given, in the unit in which shards report it. "
        "An executor can lower it for itself.",
        ge=1,
        le=MEMORY_MAX,
        since=2,
    )
    default_shard_memory: int = _setting(
        0, "The memory of a shard that has not reported any yet.", ge=0, le=MEMORY_MAX, since=2
    )
    pools: tuple[Pool, ...] = _setting(
        (),
        "Groups of shards that run only on certain executors, which run no other shards. A change "
        "replaces the whole list.",
        since=2,
    )


_BOUNDS: Final = {one.name: one.metadata.get("bounds", {}) for one in fields(Policy)}
LeaseSeconds = Annotated[float, Meta(**_BOUNDS["lease_ttl_s"])]
ShardCount = Annotated[int, Meta(**_BOUNDS["max_shards"])]
