"""The events that `Reconciler` consumes and the actions that it returns.

Both are closed unions, so the type checker reports any case that is not handled.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from shard_coordinator.wire.protocol import Cursor

DesiredState = Literal["run", "prepare", "release"]


@dataclass(frozen=True, slots=True)
class AssignmentSet:
    """An executor's complete assignments at one cursor."""

    cursor: Cursor
    entries: dict[str, tuple[int, DesiredState]]  # key -> (epoch, desired state)
    causes: Mapping[str, str] = field(default_factory=dict)  # of the releases that have one
    after_clean_stop: frozenset[str] = frozenset()  # the keys with `last_stop_was_clean`

    def runs(self, key: str, since: Cursor) -> bool:
        """Whether this set is newer than `since` and tells the executor to run the shard."""
        is_newer = self.cursor.revision > since.revision
        is_newer = is_newer and self.cursor.cluster_id == since.cluster_id
        entry = self.entries.get(key) if is_newer else None
        return entry is not None and entry[1] == "run"


@dataclass(frozen=True, slots=True)
class Delta:
    """The keys in which an assignment set may differ from the one at `since`."""

    since: Cursor
    keys: tuple[str, ...]


# Events


@dataclass(frozen=True, slots=True)
class Renewed:
    """The lease was renewed: the coordinator acknowledged a heartbeat."""

    cursor: Cursor
    overdue: frozenset[str] = frozenset()  # shards whose release is overdue
    is_late: bool = False  # the response was so late that the lease is already SUSPENDED
    ttl_s: float = 0.0  # duration of the granted lease


@dataclass(frozen=True, slots=True)
class Suspended:
    """Renewals are failing, but the lease is still valid."""


@dataclass(frozen=True, slots=True)
class Lost:
    """The lease has expired or is about to, so shards must stop."""


@dataclass(frozen=True, slots=True)
class Closed:
    """The coordinator closed the incarnation."""


@dataclass(frozen=True, slots=True)
class SetArrived:
    """An assignment set was received, or confirmed as current."""

    assigned: AssignmentSet
    delta: Delta | None = None


@dataclass(frozen=True, slots=True)
class CallbackEnded:
    """A prepare, start or stop callback finished. `error` is set if it raised."""

    key: str
    error: str | None = None
    was_begun: bool = True  # False if it was skipped while queued or, with `error`, cancelled
    fence_epoch: int = 0  # the store's epoch, if a `FencedOut` caused the error
    is_clean: bool = False  # a stop has ended in time, and nothing was cut or lost


@dataclass(frozen=True, slots=True)
class RestartRequested:
    """A running shard must stop, and start again under the same epoch."""

    key: str


@dataclass(frozen=True, slots=True)
class GivenUp:
    """The coordinator wants a shard whose task keeps failing to be stopped and reported."""

    key: str
    epoch: int
    error: str
    fence_epoch: int = 0


@dataclass(frozen=True, slots=True)
class Leaving:
    """The executor is shutting down: start no shards, and with `stops_all` stop them all."""

    stops_all: bool = False


@dataclass(frozen=True, slots=True)
class TimePassed:
    """The time returned by `Reconciler.wake_at` was reached."""


Event = (
    Renewed
    | Suspended
    | Lost
    | Closed
    | SetArrived
    | CallbackEnded
    | GivenUp
    | RestartRequested
    | Leaving
    | TimePassed
)

# Actions


@dataclass(frozen=True, slots=True)
class Prepare:
    """Call `on_prepare`, then report `CallbackEnded`."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Start:
    """Call `on_start`, then report `CallbackEnded`."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Adopt:
    """Raise the epoch of a running shard without restarting it."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Revoke:
    """Make `may_act()` false for a shard whose start callback is still running."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Stop:
    """When it is the shard's turn, end `may_act()`, call `on_stop` and report `CallbackEnded`."""

    key: str
    epoch: int


@dataclass(frozen=True, slots=True)
class Resume:
    """Drop a `Stop` that has not begun, because the move was withdrawn."""

    key: str
    epoch: int


class Outcome(enum.Enum):
    """The result that an acknowledgement reports."""

    RELEASED = "released"
    PREPARED = "prepared"
    FAILED = "failed"
    FINISHED = "finished"  # it precedes the release, in a request of its own
    STOPPED_CLEANLY = "clean_stops"  # it precedes the release, if there is one


@dataclass(frozen=True, slots=True)
class Acknowledge:
    """Report an outcome to the coordinator."""

    outcome: Outcome
    key: str
    epoch: int
    error: str = ""
    fence_epoch: int = 0
    wake: Literal["cancel", "keep"] = "cancel"
    """What a finish does with the key's wake."""


@dataclass(frozen=True, slots=True)
class ConfirmedEnd:
    """Tell the coordinator that an idle shard's end is final. It precedes the release."""

    key: str
    epoch: int
    wake_at: float | None
    """On the lease clock, and infinite for never. None if the program has no answer."""
    used_ms: int = 0
    is_missing: bool = False
    """Whether that is because the key's state was not found."""


Action = Prepare | Start | Adopt | Revoke | Stop | Resume | Acknowledge
