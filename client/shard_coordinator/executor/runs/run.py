"""What every kind of run provides."""

import abc
import asyncio
from collections.abc import Callable
from typing import Any

from shard_coordinator.executor.runs.scope import Scope


class Run(abc.ABC):
    """One call of the user's code for a shard, from its start until all that it began has ended."""

    scope: Scope[Any]
    is_serving = True
    """False once the state that requests need is gone."""
    may_lose_state = False
    """Whether a failure skips the code that saves, and so also counts as a failed stop."""
    has_returned_after_refusal = False
    """Whether its code has called `finish`, and has returned only after that was refused."""

    @abc.abstractmethod
    async def start(self, on_end: Callable[[BaseException | None], object]) -> None:
        """Return once the shard runs. If this raises, the run has ended.

        If the run later ends by itself, `on_end` gets the error, or None if it was right to end.
        Its clean-up may still be in progress then: `wait` for it.
        """

    @abc.abstractmethod
    async def stop(self) -> None:
        """End the run and wait for it. Raises an error that may have cost state."""

    def note_refused_finish(self) -> None:  # noqa: B027 - optional
        """Note that the shard stays, although `finish` was called."""

    async def wait(self) -> None:  # noqa: B027 - optional
        """Wait for the clean-up that follows `on_end`."""

    def abandon(self) -> asyncio.Task[None] | None:
        """End the run without a stop if possible. Return its task if that is about to end."""
        return None
