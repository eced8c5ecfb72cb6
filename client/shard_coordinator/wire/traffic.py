"""What an executor that forwards requests to others reports about them."""

from heapq import nlargest
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

UNREACHABLE_MAX: Final = 64


class Traffic(Struct, frozen=True, omit_defaults=True):
    """A worker's requests. The counts and `wait_s` are totals since the process started.

    Attributes:
        local: Keyed requests that the worker received and ran itself.
        forwarded: Keyed requests that it received and passed on.
        errors: The error responses that it produced, by cause: `invalid_key`, `not_found`,
            `parked`, `timeout`, `overloaded`, `outage`, `unreachable`, `owner_lost`, `interrupted`,
            `shard_failed` or `store`. The coordinator counts any other as `other`.
        wait_s: The time that requests spent waiting for a shard.
        keys: Keys in memory.
        unsaved_s: The age of the oldest unsaved change.
        unreachable: By executor name, for how many seconds the worker has had no response from it.
        store_worked_s: The seconds since a call to its store last succeeded; None if none has.
        store_failing_s: For how many seconds it has been unable to use its store; None if it can.
        store_error: The store's last error, for operators.

    """

    local: int = 0
    forwarded: int = 0
    errors: dict[str, int] = {}
    wait_s: float = 0.0
    keys: int = 0
    unsaved_s: float = 0.0
    unreachable: dict[str, float] = {}
    store_worked_s: float | None = None
    store_failing_s: float | None = None
    store_error: str = ""


def bounded(traffic: Traffic) -> Traffic:
    """Keep only as many unreachable executors as a heartbeat may have."""
    ages = traffic.unreachable
    if len(ages) <= UNREACHABLE_MAX:
        return traffic
    names = nlargest(UNREACHABLE_MAX, ages, key=ages.__getitem__)
    return replace(traffic, unreachable={name: ages[name] for name in names})
