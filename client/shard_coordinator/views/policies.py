"""The settings of a namespace."""

from msgspec import Struct


class BalancerPolicy(Struct, frozen=True):
    """Load balancing settings of a namespace."""

    mode: str = "on"
    interval_s: float = 5.0
    start_gap: float = 0.20
    stop_gap: float = 0.10
    quiet_mark: float | None = None
    high_mark: float | None = None
    smoothing_horizon_s: float = 3600.0
    cooldown_s: float | None = None
    move_budget_ratio: float = 0.01
    budget_window_s: float = 60.0
    max_in_flight: int = 32
    max_in_flight_per_executor: int = 4
    load_cost: float = 1.0
    by: str = "auto"
    budget_scope: str = "auto"
    low_mark: float | None = None
    fixed_limits: str = "auto"


class HandoffPolicy(Struct, frozen=True):
    """Settings for moving a shard between live executors."""

    warmup: bool = False
    release_timeout_s: float = 30.0


class Pool(Struct, frozen=True):
    """Shards, selected by key or prefix, that run on executors selected by zone and labels."""

    name: str
    keys: tuple[str, ...] = ()
    prefixes: tuple[str, ...] = ()
    zones: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    when_empty: str = "wait"  # or "anywhere"


class Policy(Struct, frozen=True):
    """The settings of a namespace. Defaults match the server's."""

    lease_ttl_s: float = 10.0
    heartbeat_interval_s: float = 2.0
    on_lease_loss: str = "stop"
    balancer: BalancerPolicy = BalancerPolicy()
    handoff: HandoffPolicy = HandoffPolicy()
    mass_failure_ratio: float = 0.5
    initial_placement: str = "load"
    initial_hold_s: float = 5.0
    return_window_s: float = 30.0
    join_ramp_ratio: float = 0.25
    mixed_version_hold_s: float = 600.0
    drain_in_flight: int = 64
    poison_threshold: int | None = 3
    max_shards: int = 1_000_000
    idle_shard_ttl_s: float | None = None
    mass_failure_hold_s: float | None = 60.0
    max_shards_per_executor: int | None = None
    max_memory_per_executor: int | None = None
    default_shard_memory: int = 0
    pools: tuple[Pool, ...] = ()
