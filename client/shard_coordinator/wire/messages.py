"""The part of a heartbeat that counts the messages of `send` that have not taken effect in time."""

from msgspec import Struct


class StuckReport(Struct, frozen=True, omit_defaults=True):
    """The messages of one kind, from and to the executor's namespace."""

    count: int = 0
    oldest: str = ""  # its method, receiver and last error


class MessagesReport(Struct, frozen=True):
    """Send it only if a count is above zero."""

    overdue: StuckReport
    dead: StuckReport
