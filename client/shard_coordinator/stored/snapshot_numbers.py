"""Numbers a key's snapshots, to decide what may be said when its unsaved changes are discarded.

All uses of a key share one value, so a snapshot does not show whose changes it has. Their order
still does: a snapshot has no change that was made after it. That answers two questions.

Can a use be told that its change was discarded? Only if no snapshot since its start may be in the
store. Otherwise its caller would repeat a change that another use's write has saved.

Must the operator be paged? Only if the store lacks a change that nobody waited for. Whoever waits
for a save gets the error, and has confirmed nothing.
"""

from dataclasses import dataclass


@dataclass(slots=True)
class SnapshotNumbers:
    """Each snapshot that is queued gets the next number. The loaded value has 0."""

    queued: int = 0  # the last
    saved: int = 0  # the last that the store has confirmed
    maybe_saved: int = 0  # the last that the store has, or may have
    unawaited: int = 0  # the first that has all the changes for which nobody has waited

    @property
    def has_unawaited_changes(self) -> bool:
        """Whether the store may lack a change for whose save nobody has waited."""
        return self.unawaited > self.saved

    @property
    def expects_unawaited_changes(self) -> bool:
        """Whether such a change may have been made since the last snapshot."""
        return self.unawaited > self.queued

    def expect_unawaited(self) -> None:
        """Record that the next snapshot may have such a change."""
        self.unawaited = self.queued + 1

    def record_unchanged(self) -> None:
        """Record that the value is as in the last snapshot."""
        self.unawaited = min(self.unawaited, self.queued)

    def confirm(self) -> None:
        """Record that the store has the last snapshot."""
        self.saved = self.maybe_saved = self.queued

    def doubt(self) -> None:
        """Record that the store may have the last snapshot, whatever a later write finds."""
        self.maybe_saved = self.queued
