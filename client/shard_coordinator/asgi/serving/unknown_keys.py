"""Ends the keys that have never worked, so that a crawler cannot fill the namespace.

Any request creates a shard. A key may end if each of its responses has said that it does not exist.
Even such a key can have state that we cannot see, such as a rate limit or a result that is not
ready. So it stays until nobody asks for it and another needs its place. Other client errors do not
count, because a key with only 401s may be counting failed logins. A key without any response also
makes room: its request may have given up while it waited for a place.

An idle timeout says how long a key must last, so it turns this off. `min_idle_s` allows it again
after that time, because nothing else makes room at the namespace's own limit. A key that has
called `in_use()` has worked, whatever it responds.

A key that has moved or restarted may have worked before, and its generator may have started work
that we cannot see. So with a generator, a key ends only in its first run.

A key whose generator raises has no owner, so the leader ends it, once no worker looks it up.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable
from itertools import filterfalse, islice
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.executor.key_lists.creation import look_up_together
from shard_coordinator.executor.runs.scope import Scope
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.routing.router import Router

NOT_FOUND_MAX: Final = 10_000  # keys per worker; without it, a crawler could exhaust its memory
NOT_FOUND_S: Final = 10.0  # without a request, before a key that was never found may end
FAILING_S: Final = 30.0  # without a request, before a key ends that has never started
_REVIEW_S: Final = 1.0
_ENDED_RATIO: Final = 0.1  # of the keys that were never found, in each review while room is needed
_BATCH_S: Final = 0.05  # for the stops of the last batch
_PARKED_MAX: Final = 10_000


class UnknownKeys:
    """The keys that may end, as far as one worker knows them."""

    def __init__(self, *, has_generator: bool) -> None:
        self._has_generator: Final = has_generator
        self._scopes: Final[dict[Shard, Scope[Any]]] = {}  # of the shards that may still be unknown
        self._not_found: Final[dict[Shard, None]] = {}  # those with a request, the oldest first
        self._parked: Final[dict[str, None]] = {}
        self._is_enabled = True

    @property
    def can_make_room(self) -> bool:
        """Whether some keys here would end for others."""
        return self._is_enabled and bool(self._not_found)

    def add(self, shard: Shard, scope: Scope[Any]) -> None:
        """Follow a shard that has started, with the scope of its generator."""
        self._scopes[shard] = scope

    def forget(self, shard: Shard) -> None:
        """Stop following a shard."""
        self._scopes.pop(shard, None)
        self._not_found.pop(shard, None)

    def record_response(self, shard: Shard, exchange: Exchange) -> None:
        """Follow a request that has ended."""
        scope = self._scopes.get(shard)
        # A generator may be computing what its handlers do not find yet, and must keep the result.
        if exchange.is_not_found and scope is not None and not scope.has_background_tasks:
            self._not_found.pop(shard, None)
            self._not_found[shard] = None
        else:
            self.forget(shard)

    def record_parked(self, key: str) -> None:
        """Note a request that needed no lookup, so that the leader still learns of it."""
        if len(self._parked) < _PARKED_MAX:
            self._parked[key] = None

    async def make_room(
        self, retirements: RetirementReporter, needs_room: Callable[[], bool]
    ) -> None:
        """End the least recently used keys that were never found. Runs until cancelled."""
        while True:
            await asyncio.sleep(_REVIEW_S)
            self._is_enabled = retirements.ttl_s is None or retirements.may_give_up_places
            if not self._is_enabled:
                continue
            idle_s = max(NOT_FOUND_S, retirements.min_idle_s)
            total, ratio = len(self._not_found), _ENDED_RATIO if needs_room() else 0.0
            oldest = _first_idle(self._not_found, max(total * ratio, total - NOT_FOUND_MAX))
            unasked = filterfalse(self._not_found.__contains__, self._scopes)
            oldest += _first_idle(unasked, (len(self._scopes) - total) * ratio)
            while shards := self._unused(oldest, idle_s):
                only_new = self._has_generator
                for shard in await retirements.end_unused(shards, idle_s, only_new=only_new):
                    self.forget(shard)
                await asyncio.sleep(_BATCH_S)

    def _unused(self, shards: list[Shard], idle_s: float) -> list[Shard]:
        unused: list[Shard] = []
        for shard in filter(self._scopes.__contains__, shards):
            may_work = shard.activity.blocks.has_any or self._scopes[shard].has_background_tasks
            if may_work or shard.activity.is_kept():
                self.forget(shard)
            elif shard.activity.idle_s >= idle_s and not shard.activity.is_closed:
                unused.append(shard)
                if len(unused) == KEYS_MAX:
                    break
        return unused

    async def report_parked(self, router: Router) -> None:
        """Look up the parked keys that were requested. Runs until cancelled."""
        while True:
            await asyncio.sleep(_REVIEW_S)
            keys = [*islice(self._parked, KEYS_MAX)]
            for key in keys:
                del self._parked[key]
            if keys := [*filter(router.is_parked, keys)]:  # a lookup would create a deleted one
                with contextlib.suppress(errors.ShardCoordinatorError):
                    await look_up_together(router, keys)


def _first_idle(shards: Iterable[Shard], count: float) -> list[Shard]:
    return [*islice((shard for shard in shards if shard.activity.idle_s), math.ceil(count))]
