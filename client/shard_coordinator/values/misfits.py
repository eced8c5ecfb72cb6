"""Names the part of a value that cannot arrive as it is. No message shows a part's content."""

from collections.abc import Iterable
from typing import Any, Final

from shard_coordinator.codec.parts import FieldName


class MisfitError(Exception):
    """Raised at the part. Each enclosing part adds its step, and the codec makes a TypeError."""

    def __init__(self, part: object, problem: str, *path: object) -> None:
        super().__init__(f"({type(part).__name__}) {problem}")
        self.path: Final = list(path)

    def within(self, step: object) -> MisfitError:
        """Return this error, for the value that has its part at that step."""
        self.path.insert(0, step)
        return self


def path_text(path: Iterable[Any]) -> str:
    """Return the steps to a part as in Python."""
    return "".join(f".{one}" if isinstance(one, FieldName) else f"[{one!r:.60}]" for one in path)
