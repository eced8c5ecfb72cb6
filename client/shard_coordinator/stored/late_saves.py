"""Makes a move wait for the saves of its shard that are failing or slow."""

from typing import Final

from shard_coordinator.activity import Activity, Use


class LateSaves(Use):
    """The keys of a shard whose save is failing or slow. They count as work, so a move waits."""

    __slots__ = ("_activity", "_entries", "_is_counted")
    is_unsaved = True

    def __init__(self, activity: Activity) -> None:
        self._activity: Final = activity
        self._entries: Final[set[object]] = set()
        self._is_counted = False

    @property
    def what(self) -> str:
        """A short description for operators."""
        return "saves that are failing"

    def add(self, entry: object) -> None:
        """Record a late save."""
        if not self._entries:
            self._is_counted = True
            self._activity.begin(self)
        self._entries.add(entry)

    def discard(self, entry: object) -> None:
        """Record that the key is saved or gone."""
        self._entries.discard(entry)
        if not self._entries:
            self.interrupt()

    def interrupt(self) -> None:
        """Let the stop begin, which goes on retrying."""
        if self._is_counted:
            self._is_counted = False
            self._activity.end(self)
