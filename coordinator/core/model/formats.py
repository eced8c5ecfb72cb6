"""Declares the storage format that introduced a replicated field.

    by: BalanceBy = field(default=BalanceBy.AUTO, metadata=since_format(2))

That is the whole declaration. The codec omits the field while it has its default, and gives a log
entry the new format only when it has another value. With the default, `apply` must do what it did
before the field existed, and the default can never change. Shards and ownership records are stored
as rows without field names and cannot be extended this way.

An enum that commands contain declares its added values with a `since_format` property.
"""

from dataclasses import Field
from enum import Enum
from typing import Any, Final

FIRST_FORMAT: Final = 1
BASE_FORMAT: Final = 7
"""Every member must read it, and a leader puts it in force. Only newer ones wait for upgrades."""
STANDBY_FORMAT: Final = 7
"""Lets a restore make a standby, begin drains that have a result, and merge records of jobs."""
UNSAVED_FORMAT: Final = 8
"""Tells later leaders which executors have overdue changes."""
CLEAN_STOPS_FORMAT: Final = 9
"""Records the stops that owners confirm as clean."""
DESCRIPTIONS_FORMAT: Final = 9
"""Tells operators why a move was aborted, that a process has exited, and where moving load was."""
PLACED_FORMAT: Final = 9
"""Lets a lookup create and assign a shard in one entry."""
WAKES_FORMAT: Final = 10
"""Records unconfirmed ends, wakes, and which failing shards have never started."""
ACTION_DETAILS_FORMAT: Final = 10
"""Records who parked a shard, the expiry in an action's event, and a repeated action's reason."""
CALLS_FORMAT: Final = 10
"""Stores where executors accept calls, and the keys with which routers call them."""
KEPT_WAKES_FORMAT: Final = 11
"""Keeps a due wake that no owner has answered, and calls an executor's own timeout idle."""


def since_format(number: int) -> dict[str, int]:
    """Metadata for a dataclass field that was added in this format."""
    return {"format": number}


def format_of(field: Field[Any]) -> int:
    """The format that introduced a field."""
    return int(field.metadata.get("format", FIRST_FORMAT))


def format_of_member(member: Enum) -> int:
    """The format that introduced an enum value."""
    return getattr(member, "since_format", FIRST_FORMAT)
