"""The random parameters of a system simulation: sizes, timing, policy and fault severity.

They come from a separate generator, so disabling a rule does not change them.

Fields that end in `_leases` are durations in multiples of `lease_s`. Pairs are ranges.
"""

import random
from dataclasses import dataclass
from math import ceil
from typing import Final

from tests.sim.system.jobs import DURATIONS_S
from tests.sim.system.lookups import USE_S
from tests.sim.system.programs import NAMESPACE

BOOT_S: Final = 2.0
"""All processes have started by this time."""
IDLE_TTLS_S: Final = (0.5, 1.0, 2.0)


@dataclass(frozen=True, slots=True)
class SimConfig:
    """The random parameters of one seed."""

    delay_s: tuple[float, float]
    """The network delay of one message."""
    batch_entries: int
    """The most entries in a Raft append. It is often small, so that a short run has many."""
    chunk_bytes: int
    """The size of a snapshot chunk."""
    compaction_entries: int
    """How many log entries cause a snapshot."""
    fault_every_s: tuple[float, float]
    """The time between two lines of the *script*, the list of faults and operator actions."""
    has_disks: bool
    """Without disks, a node loses its state whenever it restarts."""
    skew: float
    """The maximum error of a machine's clock rate, up to the drift that leases tolerate."""
    stray_ratio: float
    """The fraction of POST requests that are sent a second time, later."""
    executors: int
    shards: int
    lease_s: float
    has_warmup: bool
    """Whether the target of a handoff prepares the shard before the owner stops it."""
    release_timeout_leases: float
    """The time that a handoff allows the owner for stopping the shard."""
    has_locks: bool
    """Whether executors use lock files, which prove that an earlier process has exited."""
    poison_threshold: int
    """How many crashes or failed starts can get a shard parked."""
    mass_failure_ratio: float
    """The fraction of unresponsive executors at which failover pauses."""
    nodes: int
    spares: int
    """How many of the nodes are not members at first. Ignored without disks."""
    idle_ttl_s: float | None
    """The idle timeout of an open namespace, or None for a fixed namespace."""
    save_leases: float
    """The longest time that a stop needs to save its shard's state (see `counters.py`)."""
    concurrent_callbacks: int
    """How many starts and stops of shards an executor runs at once."""
    interrupted_operation: str | None
    """If set, node faults wait until this operation is in progress, so that they interrupt it: an
    executor's "restart", a "handoff" or a "reservation"."""
    quiet_s: float
    """The time without faults after the start, in which shards get their first owners."""
    faults_s: float
    """The length of the fault phase, including `quiet_s`. It spans several leases, because a fault
    has effects in the next lease."""
    watches_siblings: bool = False
    """With `has_locks`, whether executors report each other's crashes."""
    has_reads: bool = True
    """Whether a client makes linearizable lookups."""
    finish_timeout_s: float | None = None
    """If set, shards run jobs, and moves wait so long for them (see `jobs.py`)."""
    shares_machine: bool = False
    """Whether e1 to e3 advertise ports of one address, so that their loss is no mass failure."""

    @property
    def is_open(self) -> bool:
        """Whether lookups create the shards, which end when they are idle or finished."""
        return self.idle_ttl_s is not None

    @property
    def policy(self) -> dict[str, object]:
        """A namespace policy fast enough for many leases, passes and handoffs in a short run."""
        idle = {"idle_shard_ttl_s": self.idle_ttl_s} if self.is_open else {}
        return idle | {
            "lease_ttl_s": self.lease_s,
            "heartbeat_interval_s": self.lease_s / 5,
            "initial_hold_s": 0.5,  # the wait for more executors before the first assignment
            "return_window_s": 2 * self.lease_s,  # the longest reservation
            "mixed_version_hold_s": 3.0,  # how long a rollout may hold back balancing
            "poison_threshold": self.poison_threshold,
            "mass_failure_ratio": self.mass_failure_ratio,
            "handoff": {
                "warmup": self.has_warmup,
                "release_timeout_s": self.release_timeout_leases * self.lease_s,
            },
            "balancer": {
                "interval_s": 1.0,
                "smoothing_horizon_s": 4.0,
                "cooldown_s": 1.0,
                "move_budget_ratio": 0.5,
                "budget_window_s": 5.0,
            },
        }

    @property
    def kind_settings(self) -> str:
        """The lines of the namespace's settings that say which shards it has."""
        return 'kind = "open"' if self.is_open else f'kind = "fixed"\nshard_count = {self.shards}'

    @property
    def convergence_timeout_s(self) -> float:
        """The time allowed from the last fault until every shard runs again.

        It is an upper bound with margins, not an estimate.
        """
        election_and_startup_s = 6.0
        # The new leader grants a full lease, a release hangs, and that shard's lease runs out.
        longest_lease_factor, margin_leases = 1.5, 3.0  # a script can lengthen the lease
        waiting_leases = (3.0 + self.release_timeout_leases) * longest_lease_factor + margin_leases
        # Every shard is saved once.
        saving_leases = self.save_leases * ceil(self.shards / self.concurrent_callbacks)
        # In an open namespace, the last lookups, a request (`USE_S`), the idle timeout and a stop
        # follow.
        lookups_and_stop_s = 4.0
        ending_s = 0.0 if self.idle_ttl_s is None else USE_S + self.idle_ttl_s + lookups_and_stop_s
        jobs_s = 0.0 if self.finish_timeout_s is None else max(DURATIONS_S)
        leases = waiting_leases + saving_leases
        return election_and_startup_s + leases * self.lease_s + ending_s + jobs_s


def draw_config(seed: int) -> SimConfig:
    """Draw the parameters of a seed. A value listed twice is twice as likely.

    Changing the order of the draws would change what every seed does.
    """
    rng = random.Random(f"system mix {seed}")
    lease_s = rng.choice([1.0, 2.0, 3.0])
    return SimConfig(
        # A heartbeat, including the leader's check that it still leads, takes up to six hops.
        # They must fit in a quarter of the lease.
        delay_s=rng.choice(
            [(0.0002, 0.002), (0.0002, 0.002), (0.001, 0.02), (0.001, lease_s / 40)]
        ),
        batch_entries=rng.choice([8, 512]),
        chunk_bytes=rng.choice([256, 2048]),
        compaction_entries=rng.choice([20, 80, 100_000]),
        fault_every_s=rng.choice([(0.1, 0.6), (0.3, 1.5), (0.3, 1.5)]),
        has_disks=rng.random() < 0.5,
        skew=rng.choice([0.0, 0.01, 0.01]),
        stray_ratio=rng.choice([0.0, 0.05]),
        executors=rng.choice([3, 3, 4]),
        shards=rng.choice([4, 8, 12, 24]),
        lease_s=lease_s,
        has_warmup=rng.random() < 0.4,
        release_timeout_leases=(release_leases := rng.choice([0.3, 0.7, 1.5])),
        has_locks=rng.random() < 0.35,
        poison_threshold=rng.choice([3, 20]),
        mass_failure_ratio=rng.choice([0.5, 1.0]),
        nodes=(nodes := rng.choice([3, 3, 5])),
        spares=rng.choice([0, 2] if nodes == 5 else [0, 0, 0, 2]),
        idle_ttl_s=rng.choice(IDLE_TTLS_S) if rng.random() < 0.3 else None,
        save_leases=rng.choice([0.02, 0.1, min(0.6, 0.8 * release_leases)]),
        concurrent_callbacks=rng.choice([1, 2, 16]),
        interrupted_operation=rng.choice(
            [None, None, "restart", "restart", "handoff", "reservation"]
        ),
        quiet_s=(quiet_s := rng.choice([0.0, lease_s, lease_s])),
        faults_s=quiet_s + 7.0 + 2.5 * lease_s,
        watches_siblings=rng.random() < 0.7,
        finish_timeout_s=rng.choice([None, None, 2.0, 8.0]),
        shares_machine=rng.random() < 0.5,
    )


def namespace_toml(config: SimConfig) -> str:
    """Return the namespace's entry for the node settings."""
    return f"""
[namespaces.{NAMESPACE}]
{config.kind_settings}
policy = {_inline_toml(config.policy)}
"""


def _inline_toml(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_inline_toml, value))}]"
    if isinstance(value, dict):
        return (
            "{ " + ", ".join(f"{key} = {_inline_toml(item)}" for key, item in value.items()) + " }"
        )
    return str(value).lower() if isinstance(value, bool) else repr(value)
