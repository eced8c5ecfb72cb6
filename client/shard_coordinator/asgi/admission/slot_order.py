"""Chooses the key that gets the next free slot: the one that has had the least time in slots.

With one request per key in turn, a key with slow requests would get most of the time. A key with
many quick ones would then fall behind, although it needs only a small part of the worker.

A request's duration is known only at its end. Its key is therefore charged the worker's mean
duration at first, and the difference afterwards.

A key that begins to wait starts at the *level*, so it neither saves up time nor keeps old debts.
The level follows the key that was served last. It also rises as if all waiting keys had shared each
request, or a stream of new keys would keep every other key from its second request.
"""

import heapq
import itertools
from collections.abc import Callable
from typing import Final

_MEAN_WEIGHT: Final = 0.1
_CHARGE_MIN_S: Final = 1e-6  # so that keys alternate before any request has ended


class Account:
    """One key's time in slots."""

    used_s = 0.0
    place: object = None
    """Its entry in the order, while it waits."""


class SlotOrder[A: Account]:
    """The keys that wait for a slot."""

    def __init__(self, charge_max_s: float) -> None:
        """A request counts for at most `charge_max_s`, or one export would shut its key out."""
        self._charge_max_s: Final = charge_max_s
        self._heap: list[tuple[float, int, A]] = []  # with the entries of keys that have left
        self._count = 0
        self._numbers: Final = itertools.count()
        self._level_s = 0.0
        self._mean_s = _CHARGE_MIN_S

    def open(self, account: A) -> None:
        """Prepare the account of a key that has had no request waiting."""
        account.used_s = self._level_s

    def add(self, account: A) -> None:
        """Let a key wait, unless it does already."""
        if account.place is None:
            entry = account.place = account.used_s, next(self._numbers), account
            heapq.heappush(self._heap, entry)
            self._count += 1

    def discard(self, account: A) -> None:
        """Note that a key no longer waits."""
        if account.place is not None:
            account.place = None
            self._count -= 1
            if len(self._heap) > 2 * self._count:
                self._heap = [entry for entry in self._heap if entry[2].place is entry]
                heapq.heapify(self._heap)

    def pop(self, may_begin: Callable[[A], bool]) -> tuple[A, float] | None:
        """Remove the first key that may begin a request. Return it, and what it was charged."""
        skipped, result = [], None
        while self._heap and result is None:
            entry = used_s, _, account = heapq.heappop(self._heap)
            if account.place is not entry:
                continue
            sharers = self._count
            self.discard(account)
            if not may_begin(account):
                skipped.append(account)
                continue
            risen_s = self._level_s + self._mean_s / (sharers + 1)
            self._level_s = min(max(used_s, risen_s), used_s + self._mean_s)
            account.used_s += self._mean_s
            result = account, self._mean_s
        for account in skipped:  # a pause earns a key no time
            account.used_s = max(account.used_s, self._level_s)
            self.add(account)
        return result

    def settle(self, account: A, charged_s: float, duration_s: float) -> None:
        """Correct the charge for a request that has ended."""
        duration_s = min(max(_CHARGE_MIN_S, duration_s), self._charge_max_s)
        account.used_s += duration_s - charged_s
        self._mean_s += _MEAN_WEIGHT * (duration_s - self._mean_s)
