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

A handler may wake a stream or a long poll as its last step. Its change is usually applied in that
same step, but not if other values must be saved first. The reader would then find nothing, and wait
again. So readers that resume are *held* from the handler's end until its change is applied. They
are not held earlier, because the handler may be waiting for them, as at a full queue.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from typing import Any, Final

from shard_coordinator._support.user_code.stepped import Resume, Stepped, suspension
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

    __slots__ = ("_gate", "_gates", "_held", "_shard", "is_alone", "use", "waiter")

    def __init__(self, gates: Gates, shard: Shard, *, is_alone: bool) -> None:
        self.is_alone: Final = is_alone
        self.use: Final[Use | None] = work[-1].use if (work := open_work()) else None
        self.waiter: asyncio.Future[None] | None = None
        self._gates: Final = gates
        self._shard: Final = shard
        self._gate: _Gate | None = None
        self._held: list[asyncio.Future[None]] | None = None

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

    def hold_readers(self) -> None:
        """Call this from inside the gate, once the handler has ended."""
        if self._gate is not None:
            self._held = self._gate.held = []

    def release_readers(self) -> None:
        """Undo `hold_readers`, if it was called."""
        held, self._held = self._held, None
        if held is not None and self._gate is not None:
            self._gate.held = None
            for reader in held:
                if not reader.done():
                    reader.set_result(None)

    def leave(self) -> None:
        """Let the readers and the next handlers go on. Further calls have no effect."""
        if (gate := self._gate) is None:
            return
        self.release_readers()
        self._gate = None
        is_inside = self.waiter is None or self.waiter.done()
        (gate.inside if is_inside else gate.waiting).remove(self)
        while gate.waiting and gate.has_room(gate.waiting[0]):
            gate.admit(gate.waiting[0])
        if not gate.inside:
            del self._gates[self._shard]


class _Gate:
    __slots__ = ("held", "inside", "waiting")

    def __init__(self) -> None:
        self.inside: Final[deque[Place]] = deque()
        self.waiting: Final[deque[Place]] = deque()
        self.held: list[asyncio.Future[None]] | None = None  # while readers are held

    def has_room(self, place: Place) -> bool:
        return not self.inside or not (place.is_alone or self.inside[0].is_alone)

    def admit(self, place: Place) -> None:
        self.waiting.remove(place)
        self.inside.append(place)
        if place.waiter is not None:
            place.waiter.set_result(None)


type Gates = dict[Shard, _Gate]
"""A shard has a gate only while one of its handlers is inside."""


def as_reader[T](gates: Gates, shard: Shard, handling: Awaitable[T]) -> Awaitable[T]:
    """Delay each later step of a read or a stream while readers are held. No error waits."""
    has_begun = False

    def step(resume: Resume, error: BaseException | None) -> Any:
        nonlocal has_begun
        try:
            if has_begun and error is None and (gate := gates.get(shard)) and gate.held is not None:
                gate.held.append(suspension())
                return gate.held[-1]
            has_begun = True
            return resume(error)
        finally:
            del error

    return Stepped(handling.__await__(), step)
