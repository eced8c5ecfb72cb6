"""Tracks which shards are missing from the executors' lists of keys.

The leader never sees a list, only its digest and the existing shards that it lacks. An executor
counts as listing a key until it, or one with the same digest, has reported otherwise.

A stale list may still have deleted keys. It therefore does not count for a key that its owner has
*dropped*: listed, and then no longer. That another list lacks a key proves nothing, as it may be
for another region. An executor without its first list gets no key that only some lists have.
"""

from collections.abc import Collection, Mapping
from functools import cache

from coordinator.core.model.types import ExecutorStatus
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat


class KeyLists:
    """The lists of one namespace's executors. Those that are leaving have none."""

    def __init__(self) -> None:
        self.declined: dict[str, Collection[str]] = {}
        """By executor, the unlisted keys that it has asked to hand over."""
        self.unread: set[str] = set()
        """The executors whose first read is in progress. Their starts wait for it."""
        self._stale: set[str] = set()
        self._had: dict[str, set[str]] = {}
        """By executor, the keys that it both owned and listed before its list last changed."""
        self.has_first_read = False
        """Whether an executor has just left `unread`, for which shards may have waited."""
        self._dropped: dict[str, set[str]] = {}
        """By executor, the keys that it has dropped. Tracked only while some list is stale."""
        self._digests: dict[str, str] = {}
        """By executor."""
        self._digests_of_leaving: dict[str, str] = {}
        """By executor. Only `digest_of` reads them."""
        self._members: dict[str, set[str]] = {}
        """By digest."""
        self._unlisted: dict[str, set[str]] = {}
        """By digest."""
        self._bans: dict[str, frozenset[str]] | None = None

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Record a heartbeat's report of its list."""
        name, report = heartbeat.executor, heartbeat.body.key_list
        if report is None or heartbeat.profile.status is ExecutorStatus.LEAVING:
            self.forget(name)
            if report is not None:
                self._digests_of_leaving[name] = report.digest
            return
        if report.is_stale and not report.digest:
            if name not in self.unread:
                self.forget(name)
                self.unread.add(name)
                self._bans = None
            return
        self.has_first_read |= name in self.unread
        if self._digests.get(name) != report.digest:
            had = self._listed_own_keys(namespace, name)
            self.forget(name)
            self._digests[name], self._had[name] = report.digest, had
            self._members.setdefault(report.digest, set()).add(name)
            self._bans = None
        if report.is_stale != (name in self._stale):
            self._stale ^= {name}
            self._bans = None
        unlisted = self._unlisted.setdefault(report.digest, set())
        reported = (*report.unlisted, *report.declined)
        if new := [key for key in reported if key not in unlisted and key in namespace.shards]:
            if len(unlisted) > 2 * len(namespace.shards):  # most of them have ended
                unlisted.intersection_update(namespace.shards)
            unlisted.update(new)
            self._bans = None
        self._record_dropped(namespace, name, unlisted)
        self.declined.pop(name, None)
        if report.declined:
            self.declined[name] = report.declined

    def _record_dropped(self, namespace: NamespaceState, executor: str, unlisted: set[str]) -> None:
        dropped: set[str] = set()
        if self._stale:
            dropped = self._had[executor] & unlisted & namespace.owned(executor).keys()
        if dropped != self._dropped.pop(executor, set()):
            self._bans = None
        if dropped:
            self._dropped[executor] = dropped

    def _listed_own_keys(self, namespace: NamespaceState, executor: str) -> set[str]:
        """The executor's keys that its present list has, or that an earlier one had."""
        if (digest := self._digests.get(executor)) is None:
            return set()
        lacked, had = self._unlisted[digest], self._had[executor]
        return {key for key in namespace.owned(executor) if key not in lacked or key in had}

    def digest_of(self, executor: str) -> str:
        """Return the digest of the executor's list, or "" if it has none or has not reported it."""
        return self._digests.get(executor) or self._digests_of_leaving.get(executor, "")

    def forget(self, executor: str) -> None:
        """Drop an executor's list."""
        self._digests_of_leaving.pop(executor, None)
        if executor in self.unread:
            self.unread.remove(executor)
            self._bans = None
        if (digest := self._digests.pop(executor, None)) is None:
            return
        self.declined.pop(executor, None)
        self._dropped.pop(executor, None)
        self._stale.discard(executor)
        del self._had[executor]
        self._bans = None
        self._members[digest].remove(executor)
        if not self._members[digest]:
            del self._members[digest], self._unlisted[digest]

    def is_listed(self, key: str) -> bool:
        """Whether some executor lists the key."""
        listing = [
            self._members[one] for one, lacked in self._unlisted.items() if key not in lacked
        ]
        if any(not names <= self._stale for names in listing):
            return True
        return bool(listing) and not any(key in keys for keys in self._dropped.values())

    def bans(self) -> Mapping[str, frozenset[str]]:
        """By key, the executors that do not list it although another does.

        If only stale lists have a dropped key, those are banned instead, so that its owner ends it.
        """
        if self._bans is None:
            self._bans = self._find_bans() if len(self._unlisted) > 1 else {}
        return self._bans

    def _find_bans(self) -> dict[str, frozenset[str]]:
        lists = self._unlisted
        bans: dict[str, frozenset[str]] = {}
        dropped = set[str]().union(*self._dropped.values())
        banned = cache(self._banned)  # most keys share their bans
        for key in set.union(*lists.values()) - set.intersection(*lists.values()):
            digests = tuple(digest for digest in lists if key not in lists[digest])
            bans[key] = banned(digests, is_dropped=key in dropped)
        return bans

    def _banned(self, digests: tuple[str, ...], *, is_dropped: bool) -> frozenset[str]:
        """The bans of a key that only the lists with these digests have."""
        listing = frozenset[str]().union(*map(self._members.__getitem__, digests))
        trusted = listing - self._stale if is_dropped else listing
        return frozenset(self._digests).union(self.unread) - trusted if trusted else listing
