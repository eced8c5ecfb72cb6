"""Schemas for the event log."""

from msgspec import Struct

from coordinator.api.schemas.actions import Reason


class UndoRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for undoing an operator action."""

    reason: Reason = ""
    force: bool = False  #: Restart a drain even if that overloads the remaining executors.
