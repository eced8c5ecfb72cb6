"""Tracks which shards are missing from the executors' lists of keys.

The leader never sees a list, only its digest and the existing shards that it lacks. An executor
counts as listing a key until it, or one with the same digest, has reported otherwise.

A stale list may still have deleted keys. If another list lacks a key, a stale one therefore counts
only if the key runs under a stale list already, or if all lists are stale. Nor does an executor
without its first list get such a key.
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
        self._stale: dict[str, frozenset[str]] = {}
        """By executor with a stale list, the keys that it owns."""
        self._digests: dict[str, str] = {}
        """By executor."""
        self._members: dict[str, set[str]] = {}
        """By digest."""
        self._unlisted: dict[str, set[str]] = {}
        """By digest."""
        self._bans: dict[str, frozenset[str]] | None = None

    def record(self, namespace: NamespaceState, heartbeat: Heartbeat) -> None:
        """Record a heartbeat's report of its list."""
        name, report = heartbeat.executor, heartbeat.key_list
        if report is None or heartbeat.profile.status is ExecutorStatus.LEAVING:
            self.forget(name)
            return
        if report.is_stale and not report.digest:
            if name not in self.unread:
                self.forget(name)
                self.unread.add(name)
                self._bans = None
            return
        if self._digests.get(name) != report.digest:
            self.forget(name)
            self._digests[name] = report.digest
            self._members.setdefault(report.digest, set()).add(name)
            self._bans = None
        stale_before = self._stale.pop(name, None)
        if report.is_stale:
            self._stale[name] = frozenset(namespace.owned(name))
        if self._stale.get(name) != stale_before:
            self._bans = None
        unlisted = self._unlisted.setdefault(report.digest, set())
        reported = (*report.unlisted, *report.declined)
        if new := [key for key in reported if key not in unlisted and key in namespace.shards]:
            if len(unlisted) > 2 * len(namespace.shards):  # most of them have ended
                unlisted.intersection_update(namespace.shards)
            unlisted.update(new)
            self._bans = None
        self.declined.pop(name, None)
        if report.declined:
            self.declined[name] = report.declined

    def forget(self, executor: str) -> None:
        """Drop an executor's list."""
        if executor in self.unread:
            self.unread.remove(executor)
            self._bans = None
        self._stale.pop(executor, None)
        if (digest := self._digests.pop(executor, None)) is None:
            return
        self.declined.pop(executor, None)
        self._bans = None
        self._members[digest].remove(executor)
        if not self._members[digest]:
            del self._members[digest], self._unlisted[digest]

    def is_listed(self, key: str) -> bool:
        """Whether some executor lists the key."""
        listing = (digest for digest, unlisted in self._unlisted.items() if key not in unlisted)
        names = (name for digest in listing for name in self._members[digest])
        doubted = self._doubted()
        return any(name not in doubted or key in doubted[name] for name in names)

    def _doubted(self) -> Mapping[str, frozenset[str]]:
        return self._stale if len(self._stale) < len(self._digests) else {}

    def bans(self) -> Mapping[str, frozenset[str]]:
        """By key, the executors that do not list it although another does.

        A key that nobody lists avoids only the stale lists that have it, so that its owner ends it.
        """
        if self._bans is None:
            self._bans = self._find_bans() if len(self._unlisted) > 1 else {}
        return self._bans

    def _find_bans(self) -> dict[str, frozenset[str]]:
        lists = self._unlisted
        bans: dict[str, frozenset[str]] = {}
        stale_owners = {key: name for name, keys in self._doubted().items() for key in keys}
        banned = cache(self._banned)  # most keys share their bans
        for key in set.union(*lists.values()) - set.intersection(*lists.values()):
            digests = tuple(digest for digest in lists if key not in lists[digest])
            bans[key] = banned(digests, stale_owners.get(key))
        return bans

    def _banned(self, digests: tuple[str, ...], stale_owner: str | None) -> frozenset[str]:
        """The bans of a key that only the lists with these digests have."""
        listing = frozenset[str]().union(*map(self._members.__getitem__, digests))
        trusted = listing if stale_owner in listing else listing.difference(self._doubted())
        return frozenset(self._digests).union(self.unread) - trusted if trusted else listing
