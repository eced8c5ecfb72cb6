"""What every list does: it is read regularly, its new keys are created, and removed ones end."""

import abc
import asyncio
import contextlib
import logging
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.tasks import is_cancelling
from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.executor.key_lists.creation import (
    PASSING_ERRORS,
    create_shards,
    describe_refusal,
)
from shard_coordinator.executor.key_lists.holds import Holds
from shard_coordinator.executor.key_lists.listing import Changes, Listing, missing_from
from shard_coordinator.executor.key_lists.problems import Problems
from shard_coordinator.executor.key_lists.source import KeySource, RowReader
from shard_coordinator.network import proxies
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.keys")

READ_EVERY_S: Final = 3.0
READ_TIMEOUT_S: Final = 30.0
FINISH_AGAIN_S: Final = 60.0  # a pinned shard stays, and may be unpinned later
_EARLY_READ_EVERY_S: Final = 1.0


@dataclass(slots=True)
class Missing:
    """A local shard whose key is missing from the list."""

    since: float
    # Another process may have created the shard from a newer list, or from another replica. So the
    # key must be missing from two reads some time apart, both begun while its shard was here.
    is_confirmed: bool = False
    finished_at: float = -math.inf


class KeyFollower(abc.ABC):
    """Follows a list of keys.

    Args:
        source: The keys, or a function that returns them. A plain function runs in a thread.
        router: A router for the namespace, which the caller enters. Its token creates the shards.
        interval_s: The time between reads.

    """

    def __init__(self, source: KeySource, router: Router, interval_s: float) -> None:
        self.problems: Final = Problems()
        self._reader: Final = RowReader(source)
        self._router: Final = router
        self._table: Final = router._table  # noqa: SLF001 - part of the kit
        self._interval_s: Final = interval_s
        self._listing: Final = Listing()
        self._holds: Final = Holds()
        self._missing: dict[str, Missing] = {}
        self._creation_due: Final = asyncio.Event()
        self._read_due: Final = asyncio.Event()  # set for a read before the interval has passed
        self._early_read_at = -math.inf

    def __contains__(self, key: object) -> bool:
        """Whether the last list that was read has the key."""
        return key in self._listing.versions

    async def run(self) -> None:
        """Follow the list until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_creating())
            while True:
                self._read_due.clear()
                await self._update()
                await self._wait()

    @abc.abstractmethod
    async def _update(self) -> None:
        """Read the list, and act on it."""

    def _pause_s(self) -> float:
        return self._interval_s

    async def _wait(self) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._pause_s()):
                await self._read_due.wait()
                await asyncio.sleep(max(0.0, self._early_read_at - loop.time()))
                self._early_read_at = loop.time() + _EARLY_READ_EVERY_S

    async def _read(self) -> Changes | None:
        """Replace the list. After an error, keep it and return None."""
        problems, listing = self.problems, self._listing
        try:
            async with asyncio.timeout(READ_TIMEOUT_S) as timeout:
                changes = await listing.replace(await self._reader.read())
        except (Exception, asyncio.CancelledError) as error:
            if is_cancelling():
                raise
            cause = f"no result in {READ_TIMEOUT_S:g} s" if timeout.expired() else error_text(error)
            problems.report("keys_not_read", f"the keys could not be read: {cause}", error)
            return None
        problems.resolve("keys_not_read")
        rule = "a key is not NULL, and has 1 to 256 bytes and no control characters"
        problems.set_keys("keys_invalid", listing.invalid, f"skipped: {rule}")
        refusal = self._router.last_error
        if isinstance(refusal, errors.Forbidden | errors.Unauthenticated):
            problems.report("token_refused", f"no routing table: {describe_refusal(refusal)}")
        else:
            problems.resolve("token_refused")
        self._holds.record_read(changes, len(listing.versions), asyncio.get_running_loop().time())
        self._creation_due.set()
        return changes

    def _record_unlisted(self, unlisted: set[str], local: Collection[str], now: float) -> None:
        """Record the owned keys that a read lacked. The `local` ones were here before it began."""
        self._holds.forget_ended(unlisted, now)
        self.problems.set_keys(
            "mass_removal_held",
            self._holds.held_keys & unlisted,
            "missing from the list but still running, because that is most of the shards;"
            " correct the list, or use `shardctl shard delete`",
        )
        self._missing = {key: self._missing.get(key) or Missing(now) for key in sorted(local)}
        confirm_s = 0.9 * min(self._interval_s, READ_EVERY_S)  # a timer can be slightly early
        for missing in self._missing.values():
            missing.is_confirmed = now >= missing.since + confirm_s

    def _may_end(self, key: str, now: float) -> bool:
        missing = self._missing.get(key)
        if missing is None or not missing.is_confirmed or key in self._holds.held_keys:
            return False
        has_table = self._router.is_ready and not self._router.is_stale
        return has_table and now >= missing.finished_at + FINISH_AGAIN_S

    def _finish(self, shard: Shard, now: float) -> None:
        _log.info("key_removed namespace=%s shard=%r", shard.namespace, shard.key)
        self._missing[shard.key].finished_at = now
        shard.activity.finish.was_unlisted = True
        shard.finish()

    def _comparison(self) -> object:
        """Return a value that changes whenever the listed keys or those of the table do."""
        return self._listing.digest, self._table.key_changes

    async def _keep_creating(self) -> None:
        await self._router.ready()
        complete = None  # the last comparison at which no shard was missing
        while True:
            await self._creation_due.wait()
            self._creation_due.clear()
            comparison = self._comparison()
            if comparison == complete:
                continue
            unowned = await missing_from(self._table.owned_keys(), self._listing.versions)
            keys = [key for key in unowned if not self._table.is_parked(key)]
            complete = None if keys else comparison
            self._report_creation(await create_shards(self._router, keys, self._needs_shard))

    def _needs_shard(self, key: str) -> bool:
        return key in self and not self._table.has_entry(key) and not self._table.is_parked(key)

    def _report_creation(self, failures: dict[str, Exception]) -> None:
        has_routes = not self._router.is_stale  # so a proxy's 404 concerns the key
        refused = [
            key
            for key, error in failures.items()
            if not isinstance(error, PASSING_ERRORS)
            or (has_routes and proxies.may_be_not_found(error))
        ]
        cause = describe_refusal(failures[refused[0]]) if refused else ""
        self.problems.set_keys("keys_not_created", refused, f"not created: {cause}")
