"""Gives a handler with `once` its key to itself.

Such a handler decides on a copy of the value. If a plain handler closed the account meanwhile, the
deposit would still be committed. And if it changed the same list, the commit would fail, and the
handler would run again with all its other effects. So a key's handlers that write pass a *gate*
in the order of their arrival: the plain ones together, and those with `once` alone. Reads and
streams do not, and an executor without `once` has no gates.

A handler that holds a gate may wait for a call that comes back to it. The call's rank shows that
only if both are in one chain; see `ownership/chains.py`. Two chains can also wait for each other at
two keys, which neither owner can see. So a handler's call waits only for a while behind a handler
that may be waiting for a call too. The older chain gets longer, so that one of the two succeeds.
"""

import asyncio
from collections import deque
from typing import Final

from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.ownership.activity import Rank, Use
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import open_work

_CHECK_S: Final = 0.5
_YOUNGER_S: Final = 8.0
_OLDER_S: Final = 16.0
_REMEDY: Final = "use `stored.send` for one of these calls, or make it `read_only`"
_CYCLE: Final = (
    "it would wait for ever: a handler with `once` has its key to itself, and an earlier handler of"
    f" this key waits for this call; {_REMEDY}"
)
_LIKELY_CYCLE: Final = (
    "a handler with `once` has its key to itself, and an earlier handler of this key has not ended;"
    f" if keys call each other in a cycle, {_REMEDY}"
)


class Place:
    """A call's place at a gate, or inside it. Call `leave` in any case."""

    __slots__ = ("_gate", "_gates", "_shard", "is_alone", "use", "waiter")

    def __init__(self, gates: Gates, shard: Shard, *, is_alone: bool) -> None:
        self.is_alone: Final = is_alone
        self.use: Final[Use | None] = work[-1].use if (work := open_work()) else None
        self.waiter: asyncio.Future[None] | None = None
        self._gates: Final = gates
        self._shard: Final = shard
        self._gate: _Gate | None = None

    async def enter(self, call: Incoming) -> bool:
        """Wait until the handler may begin. Return False if the call was refused or given up."""
        gate = self._gate = self._gates.get(self._shard) or _Gate()
        self._gates[self._shard] = gate
        if not gate.waiting and gate.has_room(self):
            gate.inside.append(self)
            return True
        gate.waiting.append(self)
        loop = asyncio.get_running_loop()
        self.waiter, began_at = loop.create_future(), loop.time()
        while not (self.waiter.done() or call.is_over):
            if call.frame.chain is not None:
                self._end_cycle(gate, call, call.frame.chain, loop.time() - began_at)
            if not (self.waiter.done() or call.is_over):
                await asyncio.wait([self.waiter], timeout=_CHECK_S)
        return not call.is_over

    def _end_cycle(self, gate: _Gate, call: Incoming, rank: Rank, waited_s: float) -> None:
        ranks = [one.use.rank for one in gate.inside if one.use and one.use.rank]
        began_at, level, forks = rank
        is_awaited = any((one[0], one[2]) == (began_at, forks) and one[1] > level for one in ranks)
        if gate.has_room(self):  # only the order holds it back
            if is_awaited or (ranks and waited_s >= _CHECK_S):
                gate.admit(self)
        elif is_awaited:
            call.fail(Outcome.BAD_REQUEST, _CYCLE)
        elif ranks and waited_s >= (_OLDER_S if began_at < min(ranks)[0] else _YOUNGER_S):
            call.fail(Outcome.OVERLOADED, _LIKELY_CYCLE)

    def leave(self) -> None:
        """Let the next handlers begin. Further calls have no effect."""
        gate, self._gate = self._gate, None
        if gate is None:
            return
        is_inside = self.waiter is None or self.waiter.done()
        (gate.inside if is_inside else gate.waiting).remove(self)
        while gate.waiting and gate.has_room(gate.waiting[0]):
            gate.admit(gate.waiting[0])
        if not gate.inside:
            del self._gates[self._shard]


class _Gate:
    __slots__ = ("inside", "waiting")

    def __init__(self) -> None:
        self.inside: Final[deque[Place]] = deque()
        self.waiting: Final[deque[Place]] = deque()

    def has_room(self, place: Place) -> bool:
        return not self.inside or not (place.is_alone or self.inside[0].is_alone)

    def admit(self, place: Place) -> None:
        self.waiting.remove(place)
        self.inside.append(place)
        if place.waiter is not None:
            place.waiter.set_result(None)


type Gates = dict[Shard, _Gate]
"""A shard has a gate only while one of its handlers is inside."""
