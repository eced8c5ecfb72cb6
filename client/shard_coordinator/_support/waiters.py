"""Lets tasks wait for a change to one shard, without waking for the changes to others."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from itertools import product
from typing import Final


class Waiters:
    """The tasks that wait for one source of changes, by key. Use it from the event loop."""

    def __init__(self, on_wait: Callable[[str], object] = lambda _key: None) -> None:
        """`on_wait` is called at the beginning of each wait."""
        self._on_wait: Final = on_wait
        self._futures: Final[dict[str, dict[asyncio.Future[None], None]]] = {}

    @property
    def keys(self) -> Collection[str]:
        """A live view of the keys that have waiters."""
        return self._futures.keys()

    def add(self, key: str, future: asyncio.Future[None]) -> None:
        """Resolve the future at the next `wake` of the key."""
        self._futures.setdefault(key, {})[future] = None
        self._on_wait(key)

    def remove(self, key: str, future: asyncio.Future[None]) -> None:
        """Undo `add`."""
        del self._futures[key][future]
        if not self._futures[key]:
            del self._futures[key]

    def wake(self, key: str) -> None:
        """End the current waits for the key."""
        for future in self._futures.get(key, ()):
            _resolve(future)


async def wait_for_change(key: str, sources: Sequence[Waiters], timeout_s: float) -> None:
    """Return when any of the sources wakes the key, or after the timeout."""
    await wait_for_any_change((key,), sources, timeout_s)


async def wait_for_any_change(
    keys: Collection[str], sources: Sequence[Waiters], timeout_s: float
) -> None:
    """Return when any of the sources wakes any of the distinct keys, or after the timeout."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    timer = loop.call_later(timeout_s, _resolve, future)
    for source, key in product(sources, keys):
        source.add(key, future)
    try:
        await future
    finally:
        timer.cancel()
        for source, key in product(sources, keys):
            source.remove(key, future)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
