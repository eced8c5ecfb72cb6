"""Tells a reader which namespaces have changed, so that it need not compare all of them."""

from itertools import takewhile


class ChangedNamespaces:
    """The namespaces in the order of their last changes. It is local to one node's state."""

    def __init__(self) -> None:
        self.position = 0
        """Counts the changes. Revisions would not do, because a deletion takes none."""
        self._positions: dict[str, int] = {}
        self._deletion_position = 0

    def record(self, name: str) -> None:
        """Note that a namespace was created, or has a new revision."""
        self.position += 1
        self._positions.pop(name, None)  # so that it goes to the end
        self._positions[name] = self.position

    def record_deletion(self, name: str) -> None:
        """Note that a namespace was deleted."""
        self._deletion_position = self.position = self.position + 1
        self._positions.pop(name, None)

    def since(self, position: int) -> list[str] | None:
        """Return the namespaces that changed after this position, or None if one was deleted."""
        if position < self._deletion_position:
            return None
        newest_first = reversed(self._positions.items())
        return [name for name, _ in takewhile(lambda item: item[1] > position, newest_first)]
