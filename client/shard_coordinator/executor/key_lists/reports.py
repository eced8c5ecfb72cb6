"""Tells the leader about a list, and learns which of its missing keys other executors list.

A key is *unlisted* if it has a shard, but this list lacks it. It is *own* if that shard is assigned
to this executor, and *declined* if the executor also asks the leader to move it away.
"""

from collections.abc import Collection, Iterable
from typing import Final

from shard_coordinator.wire.protocol import KeyListReport

# For each kind of key in a heartbeat. Further keys follow in the next ones.
_PAGE_BYTES: Final = 32_768
_UPDATED_MAX: Final = 100_000


class ListReports:
    """The `key_list` field of one executor's heartbeats."""

    def __init__(self) -> None:
        self.digest: int | None = None  # None until a list has been read
        self.is_stale = True  # without a digest: whether the first read is in progress
        self.declined: list[str] = []
        # By own unlisted key, since when the leader has said that another executor lists it.
        self.listed_elsewhere_at: Final[dict[str, float]] = {}
        self.listed_nowhere: Final[set[str]] = set()
        # The own and the other unlisted keys, in the order in which to send them.
        self._own: dict[str, None] = {}
        self._others: dict[str, None] = {}
        self._updated: Final[dict[str, None]] = {}

    def set_unlisted(self, digest: int, own: Collection[str], others: Collection[str]) -> bool:
        """Replace the unlisted keys. Return whether the leader should hear of that at once."""
        before = self.digest, self._own, self._others
        for key in self._own.keys() - own:
            self.listed_elsewhere_at.pop(key, None)
            self.listed_nowhere.discard(key)
        self.digest = digest
        self._own, self._others = _new_first(own, self._own), _new_first(others, self._others)
        return before != (self.digest, self._own, self._others)

    def add_updated(self, key: str) -> None:
        """Report a key's new version, until a heartbeat with it has succeeded."""
        if len(self._updated) < _UPDATED_MAX:
            self._updated[key] = None

    def build(self) -> KeyListReport | None:
        """Return the next report."""
        if self.digest is None:
            return KeyListReport("", is_stale=True) if self.is_stale else None
        return KeyListReport(
            digest=f"{self.digest:032x}",
            unlisted=_page(self._own) + _page(self._others),
            declined=_page(key for key in self.declined if key not in self.listed_nowhere),
            updated=_page(self._updated),
            is_stale=self.is_stale,
        )

    def record_response(self, sent: KeyListReport, elsewhere: Collection[str], now: float) -> None:
        """Record which of the sent keys another executor may list."""
        for key in sent.updated:
            self._updated.pop(key, None)
        for queue in (self._own, self._others):
            for key in filter(queue.__contains__, sent.unlisted):
                queue[key] = queue.pop(key)  # to the end
        for key in filter(self._own.__contains__, sent.unlisted):
            if key in elsewhere:
                self.listed_nowhere.discard(key)
                self.listed_elsewhere_at.setdefault(key, now)
            else:
                self.listed_nowhere.add(key)
                self.listed_elsewhere_at.pop(key, None)


def _new_first(keys: Collection[str], queue: dict[str, None]) -> dict[str, None]:
    new = sorted(key for key in keys if key not in queue)
    return dict.fromkeys([*new, *filter(keys.__contains__, queue)])


def _page(keys: Iterable[str]) -> list[str]:
    page, size = [], 0
    for key in keys:
        size += len(key.encode()) + len('"",')
        if size > _PAGE_BYTES:
            break
        page.append(key)
    return page
