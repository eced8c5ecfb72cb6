"""Finds what clients were told wrongly, in a history of appends, reads and deletions of lists.

Each element is appended by one request. A response shows its key's whole list, and `rows` has the
lists after all workers have left.
"""

import enum
import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import NamedTuple


class Outcome(enum.Enum):
    ANSWERED = enum.auto()
    REFUSED = enum.auto()  # with `Retry-After`, or without a connection
    UNKNOWN = enum.auto()


@dataclass
class Call:
    key: str
    kind: str
    began_at: float
    ended_at: float
    outcome: Outcome = Outcome.ANSWERED
    element: str | None = None  # that it appends
    shown: list | None = None


class Anomaly(NamedTuple):
    name: str
    call: Call
    element: str


def find_anomalies(calls, rows):
    by_key = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    found = [one for key in by_key for one in KeyHistory(by_key[key], rows.get(key, [])).check()]
    refused = {call.element: call for call in calls if call.outcome is Outcome.REFUSED}
    for key, row in rows.items():
        final = Call(key, "final row", math.inf, math.inf)
        found += [Anomaly("duplicate", final, one) for one, n in Counter(row).items() if n > 1]
        found += [Anomaly("saved refusal", refused[one], one) for one in row if one in refused]
    return found


class KeyHistory:
    def __init__(self, calls, row):
        self.appends = {call.element: call for call in calls if call.element is not None}
        self.deletions = [
            call
            for call in calls
            if call.kind.startswith("delete") and call.outcome is not Outcome.REFUSED
        ]
        self.final = Call(calls[0].key, "final row", math.inf, math.inf, shown=row)
        self.reads = [call for call in calls if call.shown is not None]
        self.known_at = {}
        """When a client was first told of each element."""
        for call in sorted(calls, key=lambda call: call.ended_at):
            if call.outcome is Outcome.ANSWERED:
                for element in filter(None, [call.element, *(call.shown or ())]):
                    self.known_at.setdefault(element, call.ended_at)

    def may_be_deleted(self, element, until):
        """A deletion without an answer can take effect at any later time."""
        since = self.appends[element].began_at
        return any(
            one.began_at < until and (one.outcome is Outcome.UNKNOWN or one.ended_at > since)
            for one in self.deletions
        )

    def check(self):
        missing = self.known_at.keys() - set(self.final.shown)
        vanished = {one for one in missing if not self.may_be_deleted(one, math.inf)}
        for element in sorted(vanished):
            call = self.appends[element]
            is_confirmed = call.outcome is Outcome.ANSWERED
            yield Anomaly("lost update" if is_confirmed else "vanished write", call, element)
        for call in self.reads:
            unseen = self.known_at.keys() - set(call.shown) - vanished
            yield from (
                Anomaly("stale read", call, one)
                for one in sorted(unseen)
                if self.known_at[one] < call.began_at
                and not self.may_be_deleted(one, call.ended_at)
            )
        for call in [*self.reads, self.final]:
            yield from self.undone_deletions(call)

    def undone_deletions(self, call):
        done = (one for one in self.deletions if one.outcome is Outcome.ANSWERED)
        times = [one.began_at for one in done if one.ended_at < call.began_at]
        deleted_at = max(times, default=-math.inf)
        for element in call.shown:
            if self.known_at.get(element, math.inf) < deleted_at:
                yield Anomaly("undone deletion", call, element)
