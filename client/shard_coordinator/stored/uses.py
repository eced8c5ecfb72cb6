"""The uses of one key, and the pause that lets a snapshot be taken between them.

A snapshot should have all of a request's changes or none. While requests overlap, there is no
moment without one, so new uses *pause* until the running ones have ended. A use that outlasts a
pause, such as a WebSocket, delays no further snapshot.

A snapshot for a response is taken far more often than one in the background. If it also waited for
reads, sockets and polls, one slow read would delay each write of its key, and each write the reads.
So it waits only for the uses that are `is_changing`, and only these pause for it.
"""

import asyncio
import functools
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

from msgspec import Struct

from shard_coordinator.ownership.activity import VALUE_LOST

PAUSE_S: Final = 0.1  # how long new uses wait while a snapshot waits for the running ones
_ASSIGNED: Final = (
    "assigning to `shard_state` saves nothing; change its value in place, or assign to"
    " `request.state.stored.value`"
)


class LastSave(Struct, frozen=True):
    """The `save` that has last succeeded through a use."""

    caller: Callable[[], object]  # a weak reference to its task or thread
    at: float  # its end, on the shard's clock


class KeyUse[E](Struct, eq=False):
    """A request or block that is using a key."""

    entry: E = cast("E", None)  # set when it begins; a deletion or a reload replaces it
    task: asyncio.Task[Any] | None = None  # set while user code runs
    delays_snapshots: bool = False
    is_changing: bool = True  # it may be halfway through a change; see the top of this file
    is_read: bool = False  # a GET, HEAD or OPTIONS request that may show unsaved changes
    is_holder: bool = False  # it keeps an executor's `state` loaded, until its shard stops
    is_own: bool = True  # see `other_keys.py`
    may_confirm: bool = True  # it can tell someone of its change without waiting for the save
    has_waited: bool = False  # for the save of its changes
    began_after: int = 0  # the number of the entry's last snapshot before this use
    saved_after: int = 0  # the same before the changes that it has not saved yet
    last_save: LastSave | None = None
    known_error: type | None = None  # of the entry's error, if user code has got that
    is_responding: bool = False  # its response waits for a save, so it can repair no value
    saves_at_end: bool = False  # so it learns of a conflict without being interrupted
    is_left_to_response: bool = False  # it has ended before that save, for which its request waits
    calls_awaited: int = 0  # of `save`, `delete` and `reload`
    is_interrupted: bool = False  # its changes can no longer be saved, so it must end in an error
    is_cancelled: bool = False  # its task was cancelled for that reason
    request_state: dict[str, Any] | None = None  # ASGI's `scope["state"]`, under the middleware
    on_assigned: Callable[[object], object] | None = None  # gets each new value of its key
    has_value: bool = False  # user code has got the shared value through it
    has_blocks: bool = False  # of `transaction`
    has_commit: bool = False  # one of those blocks has applied its changes
    is_copy_changed: Callable[[Any], bool] | None = None  # `DeadCopy.is_changed` of its last block
    open_blocks: int = 0  # that have got their copy, and have not ended
    has_last_block_failed: bool = False  # outside the request's task, so its error may arrive late

    @property
    def has_only_blocks(self) -> bool:
        """Whether all its changes were made in transactions, each of which awaits its own save."""
        return self.has_blocks and not self.has_value

    @property
    def is_running_write(self) -> bool:
        """Whether it is an HTTP write, and no poll, whose handler has not responded yet."""
        return self.request_state is not None and self.is_changing

    def require_unassigned(self, value: object) -> None:
        """Raise TypeError if its request has put something else in the place of the key's value."""
        state = self.request_state
        if state is not None and dict.get(state, "shard_state", value) is not value:
            raise TypeError(_ASSIGNED)

    def interrupt(self) -> None:
        """Cancel the use, unless it awaits a call, whose result tells it."""
        if self.task is not None and not (self.calls_awaited or self.is_interrupted):
            self.is_interrupted = True
            # Later, because this may be its own task, and the use may end without another `await`.
            self.task.get_loop().call_soon(self._cancel)

    def _cancel(self) -> None:
        if self.task is not None:
            self.is_cancelled = True
            self.task.cancel(VALUE_LOST)


class Uses[E]:
    """The uses of one key, including those that wait for its load."""

    __slots__ = (
        "_all",
        "_changing_count",
        "_delaying_count",
        "_is_pause_for_response",
        "_on_quiet",
        "has_threads",
        "holder",
        "pause",
    )

    def __init__(self) -> None:
        self._all: Final[dict[KeyUse[E], None]] = {}
        self._delaying_count = self._changing_count = 0  # the second are among the first
        self._is_pause_for_response = False
        self._on_quiet: Callable[[], None] | None = None
        self.pause: asyncio.Event | None = None
        """New uses wait for it, so that a snapshot can be taken."""
        self.holder: KeyUse[E] | None = None
        """The use that `is_holder`."""
        self.has_threads = False
        """Whether a thread has waited for a save."""

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[KeyUse[E]]:
        return iter(list(self._all))

    def is_quiet(self, *, for_response: bool = False) -> bool:
        """Whether a snapshot would wait for no use."""
        return (self._changing_count if for_response else self._delaying_count) == 0

    def pauses(self, use: KeyUse[E]) -> bool:
        """Whether this new use must wait for `pause`."""
        return self.pause is not None and (use.is_changing or not self._is_pause_for_response)

    @property
    def is_running(self) -> bool:
        """Whether user code has the value."""
        return self.holder is not None or any(use.task is not None for use in self._all)

    @property
    def may_repair(self) -> bool:
        """Whether user code has the value, and can go on before that is saved."""
        return any(use.task is not None and not use.is_responding for use in self._all)

    @property
    def may_confirm(self) -> bool:
        """Whether user code has the value, and may have told someone of an unsaved change."""
        return any(use.may_confirm and not use.calls_awaited for use in self._running())

    @property
    def will_wait(self) -> bool:
        """Whether user code has the value that confirms nothing before its save."""
        return any(not use.may_confirm for use in self._running())

    def _running(self) -> Iterator[KeyUse[E]]:
        return (use for use in self._all if use.task is not None)

    def show_to_requests(self, value: object) -> None:
        """Make a value that has replaced the key's the `shard_state` of all its requests."""
        for use in self:
            if use.request_state is not None:
                use.request_state["shard_state"] = value
            if use.on_assigned is not None:
                use.on_assigned(value)

    def add(self, use: KeyUse[E]) -> None:
        """Record a use that only waits for the key."""
        self._all[use] = None

    def begin(self, use: KeyUse[E]) -> None:
        """Record a use that gets the value. No snapshot waits for a holder, which never ends."""
        self._all[use] = None
        if use.is_holder:
            self.holder = use
        else:
            self.delay_snapshots(use)

    def remove(self, use: KeyUse[E]) -> None:
        """Record the end of a use."""
        self._all.pop(use, None)
        if use.is_holder:
            self.holder = None
        self.stop_delaying(use)

    def delay_snapshots(self, use: KeyUse[E]) -> None:
        """Make snapshots wait for the end of this use."""
        if not use.delays_snapshots:
            use.delays_snapshots = True
            self._delaying_count += 1
            self._changing_count += use.is_changing

    def stop_delaying(self, use: KeyUse[E]) -> None:
        """Let snapshots be taken during this use."""
        if use.delays_snapshots:
            use.delays_snapshots = False
            self._delaying_count -= 1
            self._changing_count -= use.is_changing
        if self.pause is not None and self.is_quiet(for_response=self._is_pause_for_response):
            self._end_pause(self.pause)

    def pause_until_quiet(self, on_quiet: Callable[[], None], *, for_response: bool) -> None:
        """Hold new uses until the running ones have ended, at most for `PAUSE_S`."""
        self.pause, self._on_quiet = asyncio.Event(), on_quiet
        self._is_pause_for_response = for_response
        end = functools.partial(self._end_pause, self.pause)
        asyncio.get_running_loop().call_later(PAUSE_S, end)

    def _end_pause(self, pause: asyncio.Event) -> None:
        if self.pause is not pause or self._on_quiet is None:
            return
        on_quiet, self._on_quiet = self._on_quiet, None
        self.pause = None
        for use in self._all:
            if use.is_changing or not self._is_pause_for_response:
                self.stop_delaying(use)
        on_quiet()
        pause.set()

    def interrupt(self, *, is_conflict: bool = False) -> None:
        """End the uses, because their changes could no longer be saved."""
        for use in self._all:
            if not (is_conflict and use.saves_at_end):
                use.interrupt()
