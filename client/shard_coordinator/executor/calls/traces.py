"""The server span of a call. It includes the waits for the shard and the save."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Final

from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Outcome
from shard_coordinator.link.call_texts import decode_texts
from shard_coordinator.routing.tracing.spans import Span
from shard_coordinator.routing.tracing.tracers import Tracers

# As with gRPC, a server's span is an error only if the fault is its own.
_NO_FAULTS: Final = frozenset(
    {Outcome.RETURNED, Outcome.RAISED, Outcome.REJECTED, Outcome.BAD_REQUEST, Outcome.INTERRUPTED}
)


class CallTrace:
    """What the stages tell the tracers about one call."""

    __slots__ = ("_outcome", "_span", "_tracers")

    def __init__(self, tracers: Tracers, namespace: str, call: Incoming, served: Served) -> None:
        name, frame = f"{namespace}/{served.method.name}", call.frame
        self._tracers: Final = tracers
        self._span: Final = Span(name, frame.key, decode_texts(frame.trace))
        self._outcome: Outcome | None = None

    async def run(
        self, stages: Callable[[Incoming, Served], Awaitable[None]], call: Incoming, served: Served
    ) -> None:
        """Run the call's stages inside its span."""
        span, call.trace = self._span, self
        with self._tracers.server(span):
            try:
                await stages(call, served)
            finally:
                if (outcome := self._outcome) is not None:
                    span.status = "OK" if outcome is Outcome.RETURNED else outcome.name
                if outcome is not None and outcome not in _NO_FAULTS:
                    crash = span.crash
                    span.failure = outcome.name if crash is None else type(crash).__qualname__
        span.crash = None  # its traceback refers to the call

    def note_outcome(self, outcome: Outcome) -> None:
        """Record the first answer, also if its caller has left."""
        if self._outcome is None:
            self._outcome = outcome

    def note_crash(self, error: Exception) -> None:
        """Record an error of the handler that its method does not declare."""
        self._span.crash = error

    def saving(self) -> AbstractContextManager[None]:
        """Return the span of the wait for a save."""
        return self._tracers.step("save")
