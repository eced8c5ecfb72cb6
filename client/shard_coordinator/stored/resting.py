"""Looks less often at those values of an executor's `state` that no code is known to have.

A value that is in use is encoded every `save_within_s`, to look for a change. An executor's `state`
is in use for as long as its shard runs, and ten thousand idle shards would fill a core that way.

A call, a job and a `Stored.use` block each have their key watched. Any other code gets the value
through the key's holder: a task, a callback, or a caller of `Executor.state` or `Stored.held`. Such
code may change it at any time, so its key is always watched. The other keys *rest* between uses.

But a handler can pass its value on, as to a timer, a thread or a global. Four rules limit what a
crash can then lose:

1. A request or an `in_use` block of the shard ends the rest. Such code is told to open one.
2. Resting values are still encoded in each round, for as long as that is cheap. Only beyond that do
   they skip rounds, and never so many that a change stays unsaved for ten times `save_within_s`.
3. The first change for which nobody waits shows that the program makes such changes. From then on,
   none of the store's keys rests.
4. A move and a stop look at every key.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from shard_coordinator.ownership.activity import Activity
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.uses import KeyUse

_ROUND_BYTES: Final = 1 << 20  # with the default `save_within_s`, about 0.4 % of a core
_BYTES_PER_KEY: Final = 1 << 10  # what a look at an empty value costs
_ROUNDS_MAX: Final = 10  # from one look at a value to the next


@dataclass(slots=True)
class _Rest:
    holder: KeyUse[Entry]
    activity: Activity
    used_at: float  # of that activity, before the last snapshot
    cost: int
    rounds: int = 0  # since the last look

    def lasts(self) -> bool:
        """Whether still no code is known to have the value."""
        has_given_value = self.holder.has_value or self.holder.has_blocks
        return not has_given_value and self.activity.used_at == self.used_at


class RestingKeys:
    """The resting keys of one cache."""

    def __init__(self, round_s: float) -> None:
        self.is_allowed = True
        """False once a held value has had a change for which nobody waited."""
        self._round_s: Final = round_s
        self._rests: Final[dict[Entry, _Rest]] = {}
        self._round_at = -math.inf
        self._cost = 0  # of all

    def __contains__(self, entry: Entry) -> bool:
        return entry in self._rests

    def try_add(self, entry: Entry) -> bool:
        """Return whether the key rests from now on. The caller then takes a snapshot."""
        self.discard(entry)
        holder, activity = entry.uses.holder, entry.run.shard.activity
        if holder is None or len(entry.uses) > 1 or activity.scope or not self.is_allowed:
            return False
        rest = _Rest(holder, activity, activity.used_at, entry.size + _BYTES_PER_KEY)
        if not (activity.idle_s > 0 and rest.lasts()):  # so any later use ends at another time
            return False
        self._rests[entry] = rest
        self._cost += rest.cost
        return True

    def discard(self, entry: Entry) -> None:
        """End the key's rest, if it has one."""
        if (rest := self._rests.pop(entry, None)) is not None:
            self._cost -= rest.cost

    def due(self, now: float) -> Iterator[Entry]:
        """Yield the keys to look at, if a round is due. The rest of some has just ended."""
        if now <= self._round_at:
            return
        self._round_at = now + self._round_s
        rounds = min(1 + self._cost // _ROUND_BYTES, _ROUNDS_MAX)
        for entry, rest in self._rests.copy().items():  # the caller lets other tasks run
            rest.rounds += 1
            if not (self.is_allowed and rest.lasts()):
                self.discard(entry)
                yield entry
            elif rest.rounds >= rounds:
                rest.rounds = 0
                yield entry
