"""The immutable record of a shard, and the rules for valid shard keys."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct, structs

KEY_BYTES_MAX: Final = 256
"""Size limit of a shard key. It is small because keys appear in every table and in most
commands."""

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def key_error(key: str) -> str:
    """Return why a shard key is invalid, or "" if it is valid."""
    if key.isascii() and key.isprintable() and 0 < len(key) <= KEY_BYTES_MAX:
        return ""
    try:
        size = len(key.encode("utf-8"))
    except UnicodeEncodeError:
        return "is not UTF-8"
    if not 1 <= size <= KEY_BYTES_MAX:
        return f"must be 1 to {KEY_BYTES_MAX} bytes, is {size}"
    return "must not contain control characters" if _CONTROL.search(key) else ""


_STRIKES_IN_NOTE: Final = 5


class StrikeKind(StrEnum):
    """The type of failure that a shard was involved in."""

    CRASH = "crash"
    """The owner's process ended without leaving."""
    FAILED_START = "failed_start"
    """The owner reported that it could not start the shard."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike:
    """A crash or failed start that counts against a shard. See `state.poison`."""

    kind: StrikeKind
    executor: str
    at_ms: int
    """When the failure happened. Together with `executor`, this identifies a crash."""
    is_fresh: bool = True
    """Whether the shard was reassigned since its last strike. A crash after a restart in place hits
    the same shards again, so it does not narrow down the cause."""


def poison_note(strikes: Sequence[Strike]) -> str:
    """Return the required prefix of an automatic park's note.

    The wording is part of the stored format: `Shard.is_auto_parked` compares against it.
    """
    crashes = sum(strike.kind is StrikeKind.CRASH for strike in strikes)
    counts = {"crashes of its executor": crashes, "failed starts": len(strikes) - crashes}
    totals = " and ".join(f"{count} {what}" for what, count in counts.items() if count)
    newest = ", ".join(
        f"{strike.executor} ({strike.kind.replace('_', ' ')})"
        for strike in strikes[-_STRIKES_IN_NOTE:]
    )
    return f"poison: present at {totals}, last at {newest}"


class ShardState(StrEnum):
    """A shard's lifecycle state. `preparing` and `releasing` are the phases of a handoff."""

    VACANT = "vacant"
    OWNED = "owned"
    PREPARING = "preparing"
    RELEASING = "releasing"
    PARKED = "parked"


# For loops over many shards: reading a member from its enum class takes twice as long.
VACANT: Final = ShardState.VACANT
OWNED: Final = ShardState.OWNED
HANDOFF_STATES: Final = (ShardState.PREPARING, ShardState.RELEASING)


class Cause(StrEnum):
    """The reason for a shard's last change of owner."""

    PLACED = "placed"
    BALANCE = "balance"
    DRAIN = "drain"
    LEAVING = "leaving"
    LOST = "lost"
    PIN = "pin"
    OPERATOR = "operator"
    RESTART = "restart"
    FAILED = "failed"
    CLAIM = "claim"
    """The owner already held the shard in a previous cluster."""
    LIMIT = "limit"
    """The previous owner was outside the shard's pool or above a ceiling. Needs format 2."""
    IMPORTED = "imported"
    """An import or a backup named the owner."""


class Fate(StrEnum):
    """Why a shard is taken out of service."""

    PARKED = "parked"
    RETIRED = "retired"


class ParkCause(StrEnum):
    """Who has parked a shard. The leader retries an `automatic` park by itself."""

    OPERATOR = "operator"
    AUTOMATIC = "automatic"


@dataclass(frozen=True, slots=True, kw_only=True)
class Marks:
    """Rarely set shard fields. The field order is stored in snapshots.

    Most shards share the `UNMARKED` instance, which saves 80 MB per million shards. The properties
    of `Shard` document the fields.
    """

    target: str | None = None
    is_warm: bool = False
    """Whether the handoff's target has warmed up. It is stored per handoff, so that a policy change
    does not affect handoffs in progress."""
    overdue: bool = False
    next_cause: Cause | None = None
    fate: Fate | None = None
    note: str = ""
    pin: str | None = None
    pin_note: str = ""
    pin_until_ms: int | None = None
    reserved: str | None = None
    strikes: tuple[Strike, ...] = ()

    def changed(self, changes: dict[str, Any]) -> Marks:
        """Return marks with these fields replaced, reusing `UNMARKED` if all have defaults."""
        if all(getattr(self, name) == value for name, value in changes.items()):
            return self
        marks = replace(self, **changes)
        return UNMARKED if marks == UNMARKED else marks

    def settled(self) -> Marks:
        """Return marks without the handoff and reservation fields."""
        if self is UNMARKED or (
            self.target is None
            and self.next_cause is None
            and self.reserved is None
            and not self.is_warm
            and not self.overdue
        ):
            return self
        if self.reserved is not None and self == reserved_marks(self.reserved):
            return UNMARKED
        return self.changed(
            {
                "target": None,
                "next_cause": None,
                "reserved": None,
                "is_warm": False,
                "overdue": False,
            }
        )


UNMARKED: Final = Marks()


@lru_cache(maxsize=64)
def reserved_marks(executor: str | None) -> Marks:
    """Return the marks that an executor's reserved shards share if they have no others."""
    return Marks(reserved=executor)


class Shard(Struct, frozen=True, gc=False):
    """One unit of ownership. The field order is stored in snapshots.

    `executor` is the owner, or None if the shard is unassigned or parked. `epoch` is the fencing
    token of the latest assignment, or 0 before the first. The fields of `marks` can be read and
    replaced like the shard's own.

    The garbage collector ignores these records, so no field may refer back to a shard.
    """

    key: str
    state: ShardState = VACANT
    executor: str | None = None
    epoch: int = 0
    cause: Cause = Cause.PLACED
    previous: str | None = None
    """The previous owner."""
    since_ms: int = 0
    """The time of the latest assignment."""
    claimed_epoch: int = 0
    """For a grant made in a claim window, the highest epoch claimed. Competing claims are compared
    with this, because `epoch` was newly issued."""
    marks: Marks = UNMARKED

    def replace(self, **changes: Any) -> Shard:
        """Return a copy with these fields replaced."""
        if marked := {name: changes.pop(name) for name in changes.keys() & _MARKS}:
            changes["marks"] = changes.get("marks", self.marks).changed(marked)
        return structs.replace(self, **changes)

    def with_marks(self, marks: Marks) -> Shard:
        """Return a copy with other marks. This is much faster than `replace`."""
        return structs.replace(self, marks=marks)

    @property
    def target(self) -> str | None:
        """The destination of the current handoff."""
        return self.marks.target

    @property
    def is_warm(self) -> bool:
        """Whether the handoff's target has finished warming up."""
        return self.marks.is_warm

    @property
    def overdue(self) -> bool:
        """Whether the owner missed the release deadline, which stops renewals for this shard."""
        return self.marks.overdue

    @property
    def next_cause(self) -> Cause | None:
        """The cause of the current handoff."""
        return self.marks.next_cause

    @property
    def fate(self) -> Fate | None:
        """Whether the shard is parked or retired, or will be once its owner stops it."""
        return self.marks.fate

    @property
    def is_ending(self) -> bool:
        """Whether it is being retired at its owner's request. An operator's has a `next_cause`."""
        return self.marks.fate is Fate.RETIRED and self.marks.next_cause is None

    @property
    def note(self) -> str:
        """The reason for parking the shard."""
        return self.marks.note

    @property
    def pin(self) -> str | None:
        """The executor that the shard is pinned to."""
        return self.marks.pin

    @property
    def pin_note(self) -> str:
        """The reason for the pin."""
        return self.marks.pin_note

    @property
    def pin_until_ms(self) -> int | None:
        """The pin's expiry time, or None for no expiry."""
        return self.marks.pin_until_ms

    @property
    def reserved(self) -> str | None:
        """The restarting executor for which this unassigned shard is reserved."""
        return self.marks.reserved

    @property
    def strikes(self) -> tuple[Strike, ...]:
        """The failures that count against the shard, oldest first."""
        return self.marks.strikes

    @property
    def imported_owner(self) -> str | None:
        """The previous owner of an unassigned shard, according to an import or a backup."""
        is_imported = self.state is VACANT and self.previous and self.cause is Cause.IMPORTED
        return self.previous if is_imported else None

    @property
    def preferred(self) -> str | None:
        """The executor that gets the shard regardless of load, if it is available."""
        return self.marks.pin or self.imported_owner

    @property
    def is_parked_by_operator(self) -> bool:
        """Whether an operator has parked it, even if its owner has not stopped it yet."""
        return self.fate is Fate.PARKED and not self.is_auto_parked

    @property
    def is_auto_parked(self) -> bool:
        """Whether the leader parked it as poison, as opposed to an operator.

        No stored field says so. An operator's park has the cause OPERATOR, unless the owner died or
        left before it stopped the shard. With the cause LOST or LEAVING, a park therefore counts as
        automatic only if it has the leader's note for exactly these strikes; see `poison_note`.
        """
        if self.state is not ShardState.PARKED or self.cause is Cause.OPERATOR or not self.strikes:
            return False
        is_ambiguous = self.cause in (Cause.LOST, Cause.LEAVING)
        return not is_ambiguous or self.note.startswith(poison_note(self.strikes))

    @property
    def park_cause(self) -> ParkCause:
        """Who has parked it, if its fate is `PARKED`."""
        return ParkCause.AUTOMATIC if self.is_auto_parked else ParkCause.OPERATOR


ShardChange = tuple[str, Shard | None, Shard | None]
"""A key with its old and new record. None stands for a shard that does not exist."""

_OWN: Final = tuple(name for name in Shard.__struct_fields__ if name != "marks")
_MARKS: Final = tuple(field.name for field in fields(Marks))
SHARD_FIELDS: Final = (*_OWN, *_MARKS)
"""The columns of a shard's row in a snapshot."""

_own_values = attrgetter(*_OWN)
_marks_values = attrgetter(*_MARKS)
NO_MARKS: Final[tuple[Any, ...]] = _marks_values(UNMARKED)


def values_of(shard: Shard) -> tuple[Any, ...]:
    """Return the shard's values in the order of `SHARD_FIELDS`."""
    marks = shard.marks
    own: tuple[Any, ...] = _own_values(shard)
    return own + (NO_MARKS if marks is UNMARKED else _marks_values(marks))
