"""The record of a key that must run again after its shard has ended."""

from typing import Any, Final

from msgspec import Struct, structs

from coordinator.core.model.jobs import JobRecords

ASLEEP_MAX: Final = 1_000_000
"""Sleeping keys per namespace. Beyond this, a shard that needs a wake keeps running.

The number is part of the log format."""


class Wake(Struct, frozen=True, gc=False, array_like=True):
    """When a key must run again. Times are Unix milliseconds. The field order is stored.

    `wake_transitions.py` has its states, and all that changes it.
    """

    at_ms: int | None
    """None only if the record is not final."""
    used_ms: int = 0
    """The shard's last use, from which its next owner knows the jobs that it owes. 0 if unknown."""
    is_final: bool = True
    """False from an owner's report of an idle shard until it confirms the end."""
    clean_revision: int = 0
    """While the key is asleep after a clean stop, the revision in which it fell asleep."""
    jobs: JobRecords = ()
    """While the key is asleep, the records of its jobs."""
    repeats: int = 0
    """How often in a row it was due and got no answer. `KEPT_WAKES_FORMAT` added this."""

    def row(self) -> tuple[Any, ...]:
        """Return the values to store. Like any added field, `repeats` is omitted at its default."""
        values = structs.astuple(self)
        return values if self.repeats else values[:-1]

    def replace(self, **changes: Any) -> Wake:
        """Return a copy with these fields replaced."""
        return structs.replace(self, **changes)
