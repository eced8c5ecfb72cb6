"""A stream at its owner: sends what its generator yields, as fast as the reader takes it.

Like a web worker's event stream, it keeps its shard from being idle, but is not work. So it goes on
while a move waits for other work, and is cancelled when the stop begins.

A stream that is not `read_only` may remove what it yields. It therefore never runs ahead of its
reader, and a stop lets it send an item whose removal is already being saved.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.executor.calls.failures import is_of_a_stop, text_of
from shard_coordinator.executor.calls.incoming import NOT_HERE, Incoming, Phase, Result
from shard_coordinator.link.call_frames import FRAME_BYTES, Outcome
from shard_coordinator.ownership.activity import Activity, Use
from shard_coordinator.ownership.participants import ItemSaves
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import refusal

_WINDOW_BYTES: Final = 64 << 10  # of unread items, if the stream only reads
# A timeout around a `yield` lets the generator go on without its reader. It may do so this far.
_OVERDRAFT_BYTES: Final = 20 << 20
_STOPPING: Final = "its shard is stopping"

type _Save = asyncio.Future[Exception | None]


class OpenStream(Use):
    """One stream, from its admission on. Create it in its task."""

    is_stream = is_repeatable = True

    def __init__(self, call: Incoming, shard: Shard, *, read_only: bool) -> None:
        self._call: Final = call
        self._shard: Final = shard
        self._read_only: Final = read_only
        self._task = asyncio.current_task()  # until it is cancelled
        self._window = _WINDOW_BYTES if read_only else 1
        self._waiter: asyncio.Future[None] | None = None
        self._saves: ItemSaves | None = None
        self._unsaved: list[tuple[bytes, list[_Save]]] = []  # oldest first

    # For its shard

    @property
    def is_work(self) -> bool:
        """Only once the stop has begun, and only for the save of an item that may be taken."""
        if self._read_only or self._saves is None or self._call.is_over or self._shard.may_act():
            return False
        return bool(self._unsaved) or self._saves.is_saving

    @property
    def may_change_state(self) -> bool:
        """Whether a save before its end could have half of its change."""
        return not self._read_only

    @property
    def what(self) -> str:
        """A short description for operators."""
        return "a stream"

    def latency_s(self, age_s: float) -> None:
        """A stream has none."""

    def failure(self, error: BaseException | None) -> str:
        """An end that a stop has caused is none."""
        return "" if is_of_a_stop(error) else super().failure(error)

    def end_in(self, activity: Activity, error: BaseException | None, now: float) -> None:
        """Let go of the call, which refers to this."""
        self._call.stream = self._task = None
        self._unsaved.clear()
        super().end_in(activity, error, now)

    def disconnect(self, now: float) -> None:  # noqa: ARG002
        """See `interrupt`."""
        self.interrupt()

    def interrupt(self) -> None:
        """Tell the reader, unless it has left, and cancel the generator."""
        call = self._call
        if call.phase is not Phase.BEGUN:
            call.fail(Outcome.REJECTED, NOT_HERE)
        elif not call.is_over:
            call.fail(Outcome.INTERRUPTED, _STOPPING)
        if (task := self._task) is not None:
            self._task = None
            task.cancel()

    # For its link and its stages

    def wait_for_saves(self, saves: ItemSaves) -> None:
        """Hold each item until these keys are saved."""
        self._saves = saves

    def widen(self, size: int = 0) -> None:
        """Note that the reader has taken items, or that the link has room again."""
        self._window += size
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def run(self, items: AsyncGenerator[Any], encode: Callable[[Any], bytes]) -> Result:
        """Send the generator's items until it ends."""
        call, link, number = self._call, self._call.link, self._call.frame.number
        link.send(number, Outcome.OPENED, self._window.to_bytes(4))
        try:
            value = encode(await anext(items))
            while not call.is_over:
                self._window -= FRAME_BYTES + len(value)
                if self._saves is None:
                    link.send(number, Outcome.ITEM, value)
                else:
                    self._send_when_saved(value, self._saves.for_item())
                del value  # the wait for the next one may be long
                try:
                    while self._window <= 0 or not link.has_room_for(self):
                        await self._next_change()
                except asyncio.CancelledError as error:  # perhaps by a block around the `yield`
                    value = encode(await items.athrow(error))
                    if self._window < -_OVERDRAFT_BYTES:
                        raise refusal("its reader is too far behind") from None
                    continue
                if not self._shard.may_act():
                    raise refusal(_STOPPING)
                value = encode(await anext(items))
        except StopAsyncIteration:
            pass
        finally:
            try:
                await items.aclose()
            finally:
                while self._unsaved and not call.is_over:  # its end follows its items
                    await self._next_change()
        return Outcome.RETURNED, b""

    def _next_change(self) -> asyncio.Future[None]:
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    def _send_when_saved(self, value: bytes, saves: list[_Save]) -> None:
        self._unsaved.append((value, saves))
        if len(self._unsaved) == 1:
            self._send_saved()

    def _send_saved(self, _ended: object = None) -> None:
        """Send the items whose saves have ended, in order, and wait for the next one's."""
        call, sent = self._call, 0
        for value, saves in self._unsaved:
            if (running := next((save for save in saves if not save.done()), None)) is not None:
                running.add_done_callback(self._send_saved)
                break
            for save in saves:
                if (error := refusal(_STOPPING) if save.cancelled() else save.result()) is not None:
                    self._end_unsaved(error)
                    return
            if not call.is_over:
                call.link.send(call.frame.number, Outcome.ITEM, value)
            sent += 1
        del self._unsaved[:sent]
        if not self._unsaved:
            self.widen()
            if not (self._read_only or self._shard.may_act()):
                self._shard.activity.notify()  # it is no longer work

    def _end_unsaved(self, error: Exception) -> None:
        """Only a value that the generator itself may have made unsavable is its own failure."""
        is_own = not (self._read_only or isinstance(error, errors.ShardCoordinatorError))
        text = f"what an item shows is not saved: {text_of(error)}"
        self._call.fail(Outcome.NOT_SAVED if is_own else Outcome.INTERRUPTED, text)
        self._unsaved.clear()
        self.interrupt()
