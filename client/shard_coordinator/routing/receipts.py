"""The receiver of a batch, and the receipt in which it tells the sender what it took.

A receipt lists the keys that were taken, and the sender repeats the others. A key whose handler has
failed fits neither: it was not delivered, but a repetition could do its work twice. Raising the
error would leave the sender in doubt about the whole batch. So that key is listed with its error.
"""

import asyncio
import concurrent.futures
import inspect
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator._support.parsing.keys import Key, as_list, key_text
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator._support.waiters import Waiters, wait_for_change
from shard_coordinator.ownership.chains import awaiting_tasks, begin_user_code
from shard_coordinator.ownership.requests import BATCH, Request
from shard_coordinator.routing.attempts import RETRY_MAX_S, RETRY_S

if TYPE_CHECKING:  # a process that only routes need not load what a shard needs
    from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.router")

ARRIVAL_S: Final = 1.0  # a longer wait would delay the receipt of the batch's other keys
LOG_INTERVAL_S: Final = 1.0
_ERROR_CHARS_MAX: Final = 200

type Receipt = list[str | dict[str, str]]
type Taken = Iterable[Key | Mapping[str, str]]
"""What a sender accepts as a receipt."""


class RunningShards(Protocol):
    """The shards of an executor."""

    def admitting_caller(self, key: str) -> Shard | None:
        """Return the shard if it takes a request from the running code."""

    def may_arrive(self, key: str) -> bool:
        """Whether a request should wait for a shard that takes none at present."""


async def wait_until_owned(
    owned: Callable[[], Shard | None],
    is_arriving: Callable[[], bool],
    wait: Callable[[float], Awaitable[None]],
    deadline: float,
    clock: Callable[[], float],
) -> Shard | None:
    """Return a local shard, or None if it is not arriving, or has not arrived by the deadline."""
    delay_s = RETRY_S
    while (shard := owned()) is None and clock() < deadline and is_arriving():
        await wait(min(delay_s, max(0.0, deadline - clock())))
        delay_s = min(delay_s * 2, RETRY_MAX_S)
    return shard


class Receiver:
    """Handles the batches that reach one executor."""

    def __init__(self, shards: RunningShards, starts: Waiters) -> None:
        self._shards: Final = shards
        self._starts: Final = starts  # woken when their shard has started
        self._log_throttle: Final = LogThrottle(LOG_INTERVAL_S)

    async def receive[K: Key, V](
        self,
        batch: Mapping[K, V],
        handle: Callable[[Shard, V], Awaitable[object]],
        timeout_s: float,
    ) -> Receipt:
        """Handle the keys concurrently, each as soon as its shard runs."""
        receipt: Receipt = []
        deadline = lease_now_s() + timeout_s

        async def receive_key(key: str, items: V) -> None:
            shard = self._shards.admitting_caller(key) or await self.arrival(key, deadline)
            if shard is None:
                return
            begin_user_code()
            try:
                with Request.whole(shard, BATCH):
                    await handle(shard, items)
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                if is_cancelling():
                    raise
                pass_exit_on(error)
                receipt.extend(self._failure(key, error))
            else:
                receipt.append(key)

        pairs = _with_text_keys(batch)
        async with asyncio.TaskGroup() as tasks:
            with awaiting_tasks():
                for key, items in pairs:
                    tasks.create_task(receive_key(key, items))
        return receipt

    def receive_in_thread[K: Key, V](
        self,
        start_on_loop: Callable[
            [Coroutine[Any, Any, Shard | None]], concurrent.futures.Future[Shard | None]
        ],
        batch: Mapping[K, V],
        handle: Callable[[Shard, V], object],
        timeout_s: float,
    ) -> Receipt:
        """Handle the keys in turn in the calling thread, those with a running shard first."""
        receipt: Receipt = []
        deadline = lease_now_s() + timeout_s
        running, arriving = [], {}
        for key, items in _with_text_keys(batch):
            if (shard := self._shards.admitting_caller(key)) is not None:
                running.append((shard, items))
            else:
                arriving[start_on_loop(self.arrival(key, deadline))] = items
        for shard, items in running:
            receipt += self._handle_in_thread(shard, items, handle)
        for arrival in concurrent.futures.as_completed(arriving):
            if (shard := arrival.result()) is not None:
                receipt += self._handle_in_thread(shard, arriving[arrival], handle)
        return receipt

    def _handle_in_thread[V](
        self, shard: Shard, items: V, handle: Callable[[Shard, V], object]
    ) -> Receipt:
        try:
            with Request.whole(shard, BATCH) as request:
                request.require_admitted()
                _check_has_run(handle(shard, items))
        except Exception as error:  # noqa: BLE001 - user code
            return self._failure(shard.key, error)
        return [shard.key]

    async def arrival(self, key: str, deadline: float) -> Shard | None:
        """Wait also for a shard that is unknown here, because the sender may have learned first."""
        shards = self._shards
        return shards.admitting_caller(key) or await wait_until_owned(
            partial(shards.admitting_caller, key),
            partial(shards.may_arrive, key),
            partial(wait_for_change, key, [self._starts]),
            deadline,
            lease_now_s,
        )

    def _failure(self, key: str, error: BaseException) -> Receipt:
        if isinstance(error, errors.Misdirected):
            return []
        if self._log_throttle.allows(lease_now_s()):
            _log.warning("batch_handler_failed shard=%r error=%r", key, error, exc_info=error)
        # The escapes of `ascii` keep the receipt valid in any encoding.
        return [{"key": key, "error": ascii(error)[:_ERROR_CHARS_MAX]}]


def _check_has_run(result: object) -> None:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the blocking classes need a plain function, not an `async def`")


def _with_text_keys[K: Key, V](batch: Mapping[K, V]) -> list[tuple[str, V]]:
    check_batch(batch)
    return [(key_text(key), items) for key, items in batch.items()]


def check_batch(batch: object) -> None:
    """Raise TypeError unless it is a mapping."""
    if not isinstance(batch, Mapping):
        raise TypeError(f"a batch must map each key to its items, got {type(batch).__name__}")


def read_receipt(
    receipt: Taken, batch: Mapping[str, object]
) -> tuple[Collection[str], dict[str, str]]:
    """Return the keys that were taken, and the errors of those whose handler has failed.

    Raises if it names another key. Such a result, like a whole JSON response, is not a receipt, and
    to repeat the keys that it lacks could deliver them twice.
    """
    if type(receipt) is list and receipt == list(batch):
        return batch, {}
    taken, failed = set[str](), dict[str, str]()
    for entry in as_list(receipt, "the keys that the owner took"):
        if type(entry) is str:
            taken.add(entry)
        elif isinstance(entry, Mapping):
            failed[key_text(entry["key"])] = entry["error"]
        else:
            taken.add(key_text(entry))
    if others := [key for key in (*taken, *failed) if key not in batch]:
        raise ValueError(
            f"the keys that the owner took include {others[0]!r:.80}, which is not in its batch"
        )
    return taken - failed.keys(), failed
