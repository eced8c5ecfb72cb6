"""Drains and their progress."""

from msgspec import Struct

from shard_coordinator.views.executors import AwaitedWork


class BlockedShard(Struct, frozen=True):
    """A shard that a drain cannot move."""

    key: str  #: Shard key.
    reason: str = ""
    """`pinned`, `release_overdue`, `no_target`, `not_listed` if no target's list of keys has it, or
    `no_room` under a pool or ceiling."""


class DrainView(Struct, frozen=True):
    """A drain and its progress."""

    id: str  #: Drain ID.
    target: str = ""  #: `executor/NAME`, `host/NAME` or `zone/NAME`.
    state: str = "draining"
    """`blocked`: no remaining shard can move. `drained`: every shard has been released, and the
    work that belongs to no shard has ended."""
    reason: str = ""  #: The operator's reason.
    by: str = ""  #: Who started the drain.
    since: str = ""  #: When the drain started.
    until: str | None = None  #: When it expires; null if it does not.
    finished_at: str | None = None  #: When the target first became empty.
    shards_left: int = 0  #: Number of shards still on the target.
    shards_moved: int = 0  #: Number of shards moved so far.
    blocked: list[BlockedShard] = []  #: Up to 100 shards that cannot move.
    shards_waiting: int = 0  #: Number of shards whose move waits for running work.
    waiting: list[AwaitedWork] = []  #: The work that it waits for: the 10 oldest. Needs a leader.
    warnings: list[str] = []
    """Why `drained` may not be the intended result, such as a host without executors, failed stops
    or failing shards. A script should check that this is empty."""
    result: str = "unknown"
    """`ok`: it is drained, no state was lost, and the moved shards run. `lost`, `failing` or
    `starting`: it is drained, and that count is the first above 0. `pending`: it is not drained, or
    no leader has the executors' reports. `unknown`: it began before an upgrade. `restored`: like
    `ok`, but what it did before a restore is not known."""
    shards_lost: int = 0  #: Number of shards that did not stop cleanly, so their state may be lost.
    shards_starting: int = 0
    """Number of moved shards that no regular heartbeat has confirmed to run."""
    shards_failing: int = 0
    """Number of moved shards that fail now, or have no responsive owner. A task or job that failed
    before its move does not count."""
    shards_failed_once: int = 0  #: Number of moved shards whose single failure does not count.
    backed_off: list[str] | None = None  #: Up to 10 other executors that are backed off or cut off.
    starting: list[str] = []  #: The keys of up to 10 of the shards in `shards_starting`.


class DrainsPage(Struct, frozen=True):
    """Drains of a namespace."""

    drains: list[DrainView] = []  #: Active drains, oldest first.
