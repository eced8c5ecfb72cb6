"""Delivers the items of many keys to their owners.

A key is always in one place: in the queue of lookups, in the queue of an owner, in a request, in a
wait before its retry, or in the result. Each queue has its own limit of requests. With a common
limit, the requests to a dead owner would soon hold every slot.

A key that was looked up or rejected probably has a shard that is still starting. An executor starts
only a few shards at a time, and would reject most of a full batch of them. So those keys go in
small batches. A longer wait in the receiver would run into the sender's timeouts, and an unknown
outcome is worse than a rejection.

The deadline cancels no batch, because that would turn a rejection or a delivery into an unknown
outcome. Each batch has a timeout of its own. The receiver waits briefly for a shard that it has not
heard of, because the sender of a new key usually learns the owner first.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator._support.parsing.keys import KEY_BYTES_MAX, Key, is_valid_key, key_text
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator.network import proxies
from shard_coordinator.ownership.chains import awaiting_tasks
from shard_coordinator.ownership.work import note_step
from shard_coordinator.routing.attempts import RETRY_MAX_S, Attempts, Routes, wait_to_retry
from shard_coordinator.routing.batch_queue import BatchQueue
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.routing.receipts import Taken, check_batch, read_receipt
from shard_coordinator.routing.table import Owner

_log: Final = logging.getLogger("shard_coordinator.router")

BATCH_SIZE: Final = 500
STARTING_BATCH_SIZE: Final = 32  # with the defaults, a receiver then keeps up with 0.1 s a start
_SLICE_KEYS: Final = 10_000  # a few milliseconds of the event loop
_RECREATE_S: Final = 1.0  # for the lookup of keys that have ended, while their batch waits
_NOT_TAKEN: Final = "it did not take this key of the batch"


@dataclass(frozen=True, slots=True)
class BatchResult[K]:
    """The outcomes of `call_many`. Each key is in one field, with its error unless delivered."""

    delivered: set[K] = field(default_factory=set)
    """An owner took them."""
    parked: dict[K, Exception] = field(default_factory=dict)
    """Their shards are parked."""
    invalid: dict[K, Exception] = field(default_factory=dict)
    """No shard can have these keys."""
    refused: dict[K, Exception] = field(default_factory=dict)
    """The coordinator refused their lookup, as for a missing shard or a full namespace."""
    timed_out: dict[K, Exception] = field(default_factory=dict)
    """No owner took them in time. They can be sent again."""
    unknown: dict[K, Exception] = field(default_factory=dict)
    """Their request or handler failed, and may have had its effect."""


class BatchCall[K: Key, V]:
    """One `call_many`. The address None stands for the local executor."""

    def __init__(
        self,
        routes: Routes,
        items: Mapping[K, V],
        send: Callable[[Any, dict[str, V]], Awaitable[Taken]],
        *,
        timeout_s: float,
        batch_size: int,
    ) -> None:
        """Copy `items`, so that the caller may change it. Any thread may call this."""
        check_batch(items)
        if not timeout_s > 0:
            raise ValueError(f"timeout_s must be more than 0 seconds, got {timeout_s!r}")
        if not isinstance(batch_size, int) or batch_size < 1:
            raise ValueError(f"batch_size must be a whole number of keys, got {batch_size!r}")
        self._routes: Final = routes
        self._items: Final[dict[Any, V]] = dict(items)
        self._send: Final = send
        self._timeout_s: Final = timeout_s
        self._deadline: Final = routes.clock() + timeout_s
        self._batch_size: Final = batch_size
        self._tasks: Final = asyncio.TaskGroup()
        self._lookups: Final = BatchQueue(self._tasks, self._look_up)
        self._queues: Final[dict[str | None, BatchQueue[V]]] = {}
        self._result: Final[BatchResult[Any]] = BatchResult()
        self._given_keys: Final[dict[str, K]] = {}  # by their text, if that is not the key itself
        self._targets: Final[dict[str, Owner]] = {}  # unless the table's entry was used as it is
        self._attempts: Final[dict[str, Attempts]] = {}  # of the keys that have been rejected
        self._lookup_errors: Final[dict[str, errors.ShardCoordinatorError]] = {}
        self._suspects: Final[set[str | None]] = set()  # addresses that have not taken a batch
        self._has_logged = False

    async def run(self) -> BatchResult[K]:
        """Return once each key has its outcome."""
        unusable: dict[Any, Exception] = {}
        with awaiting_tasks():
            async with self._tasks:
                for number, part in enumerate(self._slices()):
                    if number:
                        await asyncio.sleep(0)
                    is_text = set(map(type, part)) <= {str}
                    self._begin(part if is_text else self._with_text_keys(part, unusable))
        result = self._result_by_given_keys() if self._given_keys else self._result
        result.invalid.update(unusable)
        if result.delivered or result.unknown:
            note_step()  # of a request that has sent this batch
        return result

    def _slices(self) -> Iterator[dict[Any, V]]:
        if len(self._items) <= _SLICE_KEYS:
            yield self._items
            return
        rest = iter(self._items.items())
        while part := dict(islice(rest, _SLICE_KEYS)):
            yield part

    def _with_text_keys(self, part: dict[Any, V], unusable: dict[Any, Exception]) -> dict[str, V]:
        by_text = {}
        for key, items in part.items():
            try:
                text = key_text(key)
            except (TypeError, ValueError) as error:
                unusable[key] = errors.Invalid(str(error))
                continue
            if text in self._given_keys or (text != key and text in self._items):
                unusable[key] = errors.Invalid(f"{key!r} and another key both name shard {text!r}")
                continue
            by_text[text] = items
            if text is not key:
                self._given_keys[text] = key
        return by_text

    def _result_by_given_keys(self) -> BatchResult[K]:
        given, result = self._given_keys.get, self._result
        failed = result.parked, result.invalid, result.refused, result.timed_out, result.unknown
        return BatchResult[Any](
            {given(key, key) for key in result.delivered},
            *({given(key, key): error for key, error in one.items()} for one in failed),
        )

    # Choosing a queue

    def _begin(self, items: dict[str, V]) -> None:
        if self._routes.local is None:
            by_address, items = self._routes.table.group_by_address(items)
            for address, group in by_address.items():
                self._queue(address).add(group, self._batch_size)
        for key in [key for key in items if not is_valid_key(key)]:
            del items[key]
            self._result.invalid[key] = errors.Invalid(
                f"the key {key!r:.80} must be 1 to {KEY_BYTES_MAX} bytes long,"
                " without control characters"
            )
        if items:
            self._route(items, is_first=True)

    def _route(
        self,
        items: dict[str, V],
        found: Mapping[str, Owner] | None = None,
        *,
        is_first: bool = False,
    ) -> None:
        """Queue each key for its target, or else for a lookup. `found` is a lookup's result."""
        by_address: dict[str | None, dict[str, V]] = {}
        ownerless = {}
        for key, value in items.items():
            target = self._target(key, None if found is None else found[key])
            if target is None:
                ownerless[key] = value
            else:
                self._targets[key] = target
                self._lookup_errors.pop(key, None)
                by_address.setdefault(self._address(target), {})[key] = value
        size = self._batch_size if is_first else min(self._batch_size, STARTING_BATCH_SIZE)
        for address, group in by_address.items():
            self._queue(address).add(group, size)
        if ownerless:
            self._lookups.add(ownerless, KEYS_MAX)

    def _target(self, key: str, found: Owner | None = None) -> Owner | None:
        routes = self._routes
        if routes.local is not None and (shard := routes.local.owned(key)) is not None:
            return routes.local.as_owner(shard)
        owner = found or routes.router.owner(key)
        attempts = self._attempts.get(key)
        return owner if owner is None or attempts is None else attempts.target(owner)

    def _address(self, target: Owner) -> str | None:
        return None if self._routes.is_local(target) else target.address

    def _queue(self, address: str | None) -> BatchQueue[V]:
        if address not in self._queues:
            self._queues[address] = BatchQueue(
                self._tasks,
                request=partial(self._deliver, address),
                review=partial(self._review, address),
                version=lambda: self._routes.table.cursor,
            )
        return self._queues[address]

    def _has_timed_out(self, batch: dict[str, V]) -> bool:
        """Record the outcome of a batch whose turn comes after the deadline."""
        if self._routes.clock() < self._deadline:
            return False
        for key in batch:
            self._result.timed_out[key] = self._timeout_error(key)
        return True

    def _timeout_error(self, key: str) -> errors.TimedOut:
        if key in self._lookup_errors:
            cause = f"its lookup failed ({self._lookup_errors[key]})"
        elif key in self._attempts:
            return self._attempts[key].rejection_error()
        else:
            cause = "the keys before it have used up the time"
        error = self._routes.timeout_error(key, self._timeout_s, cause)
        error.__cause__ = self._lookup_errors.get(key)
        return error

    # Lookups

    async def _look_up(self, batch: dict[str, V]) -> None:
        if self._has_timed_out(batch):
            return
        left_s = self._deadline - self._routes.clock()
        results = await self._routes.look_up_many(list(batch), left_s)
        found, waiting, waits_s = {}, {}, []
        for key, result in results.items():
            if isinstance(result, Owner):
                found[key] = result
            elif isinstance(result, errors.ShardParked):
                self._result.parked[key] = result
            elif (wait_s := self._lookup_wait_s(result)) is None:
                self._result.refused[key] = result
            else:
                waiting[key] = batch[key]
                waits_s.append(wait_s)
                # The deadline can cut the last lookup short, whose error then says least.
                if key not in self._lookup_errors or not isinstance(result, errors.TimedOut):
                    self._lookup_errors[key] = result
        self._route({key: batch[key] for key in found}, found)
        if waiting:
            self._tasks.create_task(self._look_up_later(waiting, min(waits_s)))

    def _lookup_wait_s(self, error: errors.ShardCoordinatorError) -> float | None:
        """Return when to ask again, or None if the refusal will last beyond the deadline."""
        if not proxies.is_transient(error):
            return None
        wait_s, left_s = error.retry_after_s or RETRY_MAX_S, self._deadline - self._routes.clock()
        if isinstance(error, errors.Refused) and wait_s >= left_s:
            return None
        return min(wait_s, left_s)

    async def _look_up_later(self, items: dict[str, V], wait_s: float) -> None:
        await self._routes.wait_for_change(list(items), wait_s)
        self._route(items)

    # Deliveries

    async def _deliver(self, address: str | None, batch: dict[str, V]) -> None:
        if address in self._suspects:
            await self._create_ended(batch)
            self._reroute_moved(address, batch)
        if not batch or self._has_timed_out(batch):
            return
        try:
            async with asyncio.timeout(self._timeout_s) as limit:
                receipt = await self._send(address, batch.copy())
            taken, failed = read_receipt(receipt, batch)
        except errors.Misdirected as error:
            self._suspects.add(address)
            # This keeps its slot, so a dead owner gets a few batches for each backoff, and not all.
            await self._retry(address, batch, error)
            return
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if is_cancelling():
                raise
            pass_exit_on(error)
            self._record_unknown(address, batch, error, has_expired=limit.expired())
            return
        self._result.delivered.update(taken)
        if len(taken) == len(batch):
            return
        self._suspects.add(address)
        for key, text in failed.items():
            self._result.unknown[key] = errors.OutcomeUnknown(
                f"the handler of shard {key!r} failed in its owner: {text}"
            )
        if rest := {key: v for key, v in batch.items() if key not in taken and key not in failed}:
            self._tasks.create_task(self._retry(address, rest, errors.Misdirected(_NOT_TAKEN)))

    async def _create_ended(self, batch: dict[str, V]) -> None:
        """Look up the keys that have lost their owner in the queue, and let them keep their turn.

        At the back of the queue, shards that have ended as idle would end again.
        """
        left_s = min(self._deadline - self._routes.clock(), _RECREATE_S)
        if left_s > 0 and (ended := [key for key in batch if self._target(key) is None]):
            await self._routes.look_up_many(ended, left_s)

    def _review(self, address: str | None, batch: dict[str, V]) -> None:
        """Take out the keys that should no longer wait for an owner that does not respond.

        After a failover, a key may already have ended as idle in its next owner.
        """
        self._reroute_moved(address, batch)
        targets = filter(None, map(self._target, self._queues[address].running_keys()))
        if batch and all(self._address(target) != address for target in targets):
            self._route({key: batch.pop(key) for key in list(batch) if self._target(key) is None})

    def _reroute_moved(self, address: str | None, batch: dict[str, V]) -> None:
        """Take out the keys that have got another target while the batch waited for its turn."""
        targets = {key: self._target(key) for key in batch}
        moved = [key for key, one in targets.items() if one and self._address(one) != address]
        self._route({key: batch.pop(key) for key in moved})

    async def _retry(
        self, address: str | None, rejected: dict[str, V], error: errors.Misdirected
    ) -> None:
        waiting, redirected = [], {}
        for key, value in rejected.items():
            target = self._targets.get(key) or self._routes.router.owner(key)
            if target is None or self._address(target) != address:
                redirected[key] = value  # the table has changed since the key was queued
                continue
            if key not in self._attempts:
                self._attempts[key] = Attempts(self._routes, key, self._timeout_s)
            attempts = self._attempts[key]
            attempts.reject(target, error)
            if attempts.needs_backoff or attempts.needs_refresh:
                waiting.append(attempts)
            else:
                redirected[key] = value
        self._route(redirected)
        if waiting:
            await wait_to_retry(self._routes, waiting)
            self._route({attempts.key: rejected[attempts.key] for attempts in waiting})

    def _record_unknown(
        self, address: str | None, batch: dict[str, V], error: BaseException, *, has_expired: bool
    ) -> None:
        if has_expired or not isinstance(error, Exception):
            cause = f"raised {error!r}" if isinstance(error, SystemExit) else "was cancelled"
            if has_expired:
                cause = f"took over {self._timeout_s:g} s"
            error = errors.OutcomeUnknown(f"the batch for {address or 'this process'} {cause}")
        self._suspects.add(address)
        self._result.unknown.update(dict.fromkeys(batch, error))
        if not self._has_logged:  # a bug in the caller's function must not go unnoticed
            self._has_logged = True
            _log.warning("batch_outcome_unknown address=%s error=%r", address, error)
