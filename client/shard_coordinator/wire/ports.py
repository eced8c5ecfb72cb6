"""What routers and executors report about ports for calls that give no response.

The leader's `call_ports.py` explains how it judges these reports.
"""

from typing import Final

from msgspec import Struct

PORTS_MAX: Final = 256  # in one list


class RouterReport(Struct, frozen=True):
    """The executors that a router cannot reach, and some that it can."""

    router: str  # a random ID
    host: str
    unreachable: dict[str, str]  # addresses by executor name
    reached: list[str]  # names, starting with those of different hosts


class PortsReport(Struct, frozen=True):
    """The part of a heartbeat that answers `check_ports`."""

    alone_s: float  # since a router of another machine was heard
    reached: list[str]
    unreachable: dict[str, float]  # by address, for how many seconds
