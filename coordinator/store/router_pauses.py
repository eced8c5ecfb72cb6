"""Combines new and ended shards into fewer responses to routers' long polls.

Every router gets every change, so a steady flow of new keys would cost one response per key and
router. Each response therefore begins or extends a *pause* of its namespace, in which such changes
are held back. Other changes are never held back, because they would misdirect requests.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coordinator.core.state.namespace import NamespaceState

PAUSE_PER_RESPONSE_S: Final = 0.0025
"""A response takes under 0.1 ms, so new keys keep a node busy with routers for at most 4 % of the
time, until the pause reaches its limit."""
PAUSE_MAX_S: Final = 1.0
FREE_RESPONSES: Final = 32
"""A pause holds nothing back until it has more responses than this, so a few routers never wait."""


@dataclass(slots=True)
class _Pause:
    revision: int
    """The last change of routes that is not held back."""
    began_at: float
    responses: int = 1

    @property
    def is_holding(self) -> bool:
        return self.responses > FREE_RESPONSES

    @property
    def length_s(self) -> float:
        return min(self.responses * PAUSE_PER_RESPONSE_S, PAUSE_MAX_S)


class RouterPauses:
    """The pauses of one node. `on_end` gets the name of a namespace whose pause has ended."""

    def __init__(self, on_end: Callable[[str], None]) -> None:
        self._on_end = on_end
        self._pauses: dict[str, _Pause] = {}

    def due_revision(self, namespace: NamespaceState) -> int:
        """Return the revision below which a router's long poll gets a response now."""
        pause = self._pauses.get(namespace.info.name)
        if pause is None or not pause.is_holding:
            return namespace.ring.revision
        return max(pause.revision, namespace.ring.urgent_revision)

    def count_response(self, namespace: NamespaceState) -> None:
        """Begin or extend the namespace's pause."""
        name = namespace.info.name
        if (pause := self._pauses.get(name)) is not None:
            if not pause.is_holding:
                pause.revision = namespace.ring.revision
            pause.responses += 1
            return
        loop = asyncio.get_running_loop()
        self._pauses[name] = _Pause(namespace.ring.revision, loop.time())
        loop.call_later(PAUSE_PER_RESPONSE_S, self._end, name, PAUSE_PER_RESPONSE_S)

    def _end(self, name: str, length_s: float) -> None:
        """End the pause, unless it has grown beyond `length_s`."""
        pause, loop = self._pauses[name], asyncio.get_running_loop()
        if pause.length_s > length_s:
            loop.call_at(pause.began_at + pause.length_s, self._end, name, pause.length_s)
            return
        del self._pauses[name]
        self._on_end(name)
