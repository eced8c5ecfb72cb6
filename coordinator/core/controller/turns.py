"""Orders the namespaces by the time at which the controller must next look at them.

A namespace with more work goes to the end of the queue, so it does not starve the others. Operator
actions expire by the wall clock, so a step of that clock is noticed only in the next turn.
"""

from heapq import heappop, heappush
from itertools import count
from math import inf


class Turns:
    """A queue of names by due time. Among equal times, the name that was added first goes first.

    A busy namespace is added again after each turn, and so waits behind all others that are due.
    """

    def __init__(self) -> None:
        self._entries: dict[str, tuple[float, int, str]] = {}
        self._heap: list[tuple[float, int, str]] = []
        """Also holds replaced entries, until their time comes."""
        self._order = count()

    def add(self, name: str, at: float) -> None:
        """Make the name due at this time, unless it is due earlier."""
        if name not in self._entries or at < self._entries[name][0]:
            self._entries[name] = entry = (at, next(self._order), name)
            heappush(self._heap, entry)

    def remove(self, name: str) -> None:
        """Take the name out of the queue."""
        self._entries.pop(name, None)

    def next_at(self) -> float:
        """The earliest due time; infinite if the queue is empty."""
        heap = self._heap
        while heap and self._entries.get(heap[0][2]) is not heap[0]:
            heappop(heap)
        return heap[0][0] if heap else inf

    def take_due(self, now: float) -> str | None:
        """Remove and return the name that has been due for longest."""
        if self.next_at() > now:
            return None
        _, _, name = heappop(self._heap)
        del self._entries[name]
        return name
