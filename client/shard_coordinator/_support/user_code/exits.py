"""Lets a `SystemExit` that the kit has caught on the main thread end the process.

Python runs a signal handler inside whatever code that thread runs. So a `SystemExit` in a callback
may be the `sys.exit()` of a handler for SIGTERM, and a worker that ignored it would be killed
without a save. To let it leave its task would not do either: others await that task, and a second
`SystemExit` ends the clean-up of `asyncio.run` before the saves. So it first fails its call, and is
then raised once from the event loop, but never while an executor leaves.

In a program without such a handler, it comes from the code itself, as from `argparse` for a bad
request. It then only fails its call, or that request would end one worker after another.
"""

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Iterator
from typing import Final

from shard_coordinator._support.signals import has_handler_that_may_exit
from shard_coordinator._support.tasks import is_cancelling


class _LoopExit:
    """The end of one event loop."""

    def __init__(self) -> None:
        self.error: SystemExit | None = None  # until it is raised
        self.was_raised = False
        self.postponements = 0
        self.has_had_handler = False

    def raise_if_due(self) -> None:
        if self.error is not None and not self.postponements and not self.was_raised:
            error, self.error, self.was_raised = self.error, None, True
            raise error


_exits: Final = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopExit]()


def note_exit_handlers() -> None:
    """Remember if the program has such a handler, which may remove itself before it exits."""
    ending = _exits.setdefault(asyncio.get_running_loop(), _LoopExit())
    ending.has_had_handler |= has_handler_that_may_exit()


def pass_exit_on(error: BaseException) -> None:
    """If this error of user code may be a signal's `SystemExit`, raise it from the event loop.

    One in a cancelled task is dropped, because `asyncio.run` may be cleaning up already.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if isinstance(error, SystemExit) and is_main_thread and not is_cancelling():
        loop = asyncio.get_running_loop()
        note_exit_handlers()
        ending = _exits[loop]
        if ending.has_had_handler and ending.error is None and not ending.was_raised:
            ending.error = error
            loop.call_soon(ending.raise_if_due)


@contextlib.contextmanager
def exit_postponed() -> Iterator[None]:
    """Keep `pass_exit_on` from ending the event loop during the block."""
    loop = asyncio.get_running_loop()
    ending = _exits.setdefault(loop, _LoopExit())
    ending.postponements += 1
    try:
        yield
    finally:
        ending.postponements -= 1
        if ending.error is not None and loop.is_running():
            if is_cancelling():
                ending.error = None
            else:
                loop.call_soon(ending.raise_if_due)
