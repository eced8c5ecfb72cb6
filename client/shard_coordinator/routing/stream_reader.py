"""The router's side of `Router.stream`: reads a stream from one owner after another.

The request for the next owner is made from the items that the reader has got, and an interruption
is noticed only after all items before it. So a resumed stream misses and repeats nothing.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator._support.parsing.keys import Key
from shard_coordinator.routing.asks import Asker
from shard_coordinator.routing.methods import read_answer
from shard_coordinator.routing.stream_channels import StreamChannel
from shard_coordinator.routing.streams import Opening

_GAP_MIN_S: Final = 0.1  # between the openings of one stream
_GAP_MAX_S: Final = 2.0
_STABLE_S: Final = 2.0  # an opening that has lasted so long has succeeded, even without an item


async def read_stream(  # noqa: PLR0917 - those of `Router.stream`
    asker: Asker,
    clock: Callable[[], float],
    key: Key,
    opening: Opening,
    request: Any,
    timeout_s: float,
) -> AsyncGenerator[Any]:
    """See `Router.stream`."""
    resume, left_s, gap_s = opening.stream.resume, timeout_s, _GAP_MIN_S
    deadline: float | None = None  # once it was interrupted
    while True:
        channel, began_at, has_succeeded = StreamChannel(opening), clock(), False
        try:
            if (error := await _open(asker, channel, key, opening, request, left_s)) is None:
                opened_at = clock()
                while channel.items or channel.end is None:
                    if not channel.items:
                        await channel.next_change()
                    answers, channel.items = channel.items, []
                    for answer in answers:
                        item, has_succeeded = read_answer(opening, channel.key, answer), True
                        if resume is not None:
                            request = resume(request, item)
                        yield item
                        channel.note_read(answer)
                    answers = answer = item = None  # type: ignore[assignment]  # a wait may be long
                has_succeeded |= clock() >= opened_at + _STABLE_S
                if (error := _end_of(channel)) is None:
                    return
        except BaseException as cause:
            channel.leave(cause)
            raise
        is_interrupted = isinstance(error, errors.StreamInterrupted)
        if resume is None or asker.is_closed or not (is_interrupted or deadline is not None):
            raise error
        if has_succeeded or deadline is None:
            deadline, gap_s = clock() + timeout_s, _GAP_MIN_S
        await asyncio.sleep(min(began_at + gap_s, deadline) - clock())
        left_s, gap_s = deadline - clock(), min(2 * gap_s, _GAP_MAX_S)
        if left_s <= 0:
            text = f"{opening.name!r} for {key!r} was not resumed within {timeout_s:g} s: {error}"
            raise errors.StreamInterrupted(text, reason="interrupted") from error


async def _open(  # noqa: PLR0917 - as above
    asker: Asker, channel: StreamChannel, key: Key, opening: Opening, request: Any, left_s: float
) -> errors.Unavailable | None:
    """Return the error if another attempt may succeed."""
    try:
        await asker.open_stream(channel, key, opening, request, left_s)
    except errors.OutcomeUnknown as error:  # its generator may have begun
        return errors.StreamInterrupted(error.detail, reason="interrupted")
    except errors.Unavailable as error:
        return error
    return None


def _end_of(channel: StreamChannel) -> errors.Unavailable | None:
    """Likewise."""
    try:
        channel.raise_end()
    except errors.StreamInterrupted as error:
        return error
    return None
