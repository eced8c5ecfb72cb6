"""Remembers the shards whose last owner has confirmed a stop without an error.

A program skips its recovery after such a stop, so a record that outlives its truth can lose data.
Many rules end an assignment, and each would have to remember to delete the record. Instead, every
commit passes through here: when an assignment ends, the record stays only if it confirms that very
epoch. An owner that crashes, that never starts the shard, or that does not know of confirmations
thus leaves none.
"""

from collections.abc import Iterable, Mapping

from coordinator.core.model.shard import ShardChange
from coordinator.core.state.table import merge


class CleanStops:
    """The confirmed stops of one namespace."""

    __slots__ = ("epochs",)

    def __init__(self) -> None:
        self.epochs: dict[str, int] = {}
        """By key, the epoch that has stopped: that of the shard, or else the one just before it."""

    def precedes(self, key: str, epoch: int) -> bool:
        """Whether this assignment follows a clean stop. False once the assignment has ended."""
        return self.epochs.get(key, epoch) < epoch

    def commit(self, changes: Mapping[str, int | None], rows: Iterable[ShardChange]) -> None:
        """Write or delete records, and drop those that the changed shards outdate."""
        epochs = self.epochs
        merge(epochs, changes)
        for key, old, new in rows if epochs else ():
            if old is None or key not in epochs:
                continue
            if new is None:
                del epochs[key]
            elif old.executor is not None and epochs[key] != old.epoch:
                is_same_assignment = new.executor is not None and new.epoch == old.epoch
                if not is_same_assignment:
                    del epochs[key]
