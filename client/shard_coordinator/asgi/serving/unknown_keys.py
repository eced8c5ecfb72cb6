"""Ends the keys that have never worked, once nobody asks for them.

Any request creates a shard, so a crawler could fill the namespace. A key ends if each of its
responses has said that it does not exist. Other client errors do not count: a key with only 401s
may be counting failed logins. The leader ends a key only in its first assignment, because one that
has moved here may have worked before.

A key whose generator raises has no owner, so the leader ends it, once no worker looks it up.
"""

import asyncio
import contextlib
from itertools import islice
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.executor.key_lists.creation import look_up_together
from shard_coordinator.executor.runs.scope import Scope
from shard_coordinator.executor.session.retirement import RetirementReporter
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.routing.router import Router

NOT_FOUND_S: Final = 10.0  # without a request, before a key ends that was never found
FAILING_S: Final = 30.0  # the same for one that has never started; other workers try it meanwhile
_REVIEW_S: Final = 1.0
_BATCH_S: Final = 0.05  # for the stops of the last batch
_PARKED_MAX: Final = 10_000


class UnknownKeys:
    """The keys that may end, as far as one worker knows them."""

    def __init__(self) -> None:
        self._scopes: Final[dict[Shard, Scope[Any]]] = {}  # of the shards that may still be unknown
        self._not_found: Final[dict[Shard, None]] = {}  # those with a request, the oldest first
        self._parked: Final[dict[str, None]] = {}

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
        if exchange.is_not_found and scope is not None and not scope.has_running_work:
            self._not_found.pop(shard, None)
            self._not_found[shard] = None
        else:
            self.forget(shard)

    def record_parked(self, key: str) -> None:
        """Note a request that needed no lookup, so that the leader still learns of it."""
        if len(self._parked) < _PARKED_MAX:
            self._parked[key] = None

    async def end_unused(self, retirements: RetirementReporter) -> None:
        """End the keys that were never found. Runs until cancelled."""
        while True:
            shards = self._unused()
            kept = await retirements.end_if_new(shards, NOT_FOUND_S) if shards else []
            for shard in kept:
                self.forget(shard)
            await asyncio.sleep(_BATCH_S if len(shards) > 1 else _REVIEW_S)

    def _unused(self) -> list[Shard]:
        unused: list[Shard] = []
        for shard in self._not_found:
            activity = shard.activity
            if len(unused) == KEYS_MAX or 0.0 < activity.idle_s < NOT_FOUND_S:
                break
            is_working = self._scopes[shard].has_running_work
            if activity.idle_s and not (is_working or activity.is_closed or activity.is_kept()):
                unused.append(shard)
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
