"""A request's `scope["state"]`, whose `shard_state` is the copy for the code inside a block.

Putting the copy into a plain dict would also give it to the request's other tasks. A WebSocket's
sender would show changes that may be dropped, and its own changes would be dropped with them.
"""

from typing import Any, Final

from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.transactions.blocks import draft_around, open_blocks
from shard_coordinator.stored.uses import KeyUse

_NAME: Final = "shard_state"


class RequestState(dict[str, Any]):
    """The dict itself always holds the shared value."""

    __slots__ = ("use",)
    use: KeyUse[Entry]

    def __getitem__(self, name: str) -> Any:
        if open_blocks.get() and name == _NAME and (draft := draft_around(self.use.entry)):
            return draft.value
        return dict.__getitem__(self, name)

    def get(self, name: str, default: Any = None) -> Any:
        """See `dict`."""
        return self[name] if name in self else default

    def __setitem__(self, name: str, value: Any) -> None:
        # `shard_state |= ...` assigns the copy again, after it has changed it in place.
        if not (open_blocks.get() and name in self and value is self[name]):
            dict.__setitem__(self, name, value)
