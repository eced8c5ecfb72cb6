"""Records which error a store has given a request, so that its client gets 503 instead of 500."""

# ruff: noqa: SLF001 - a public attribute of `StoredValue` would have to be kept

import contextvars
from typing import Final

from shard_coordinator.errors import Unavailable

of_request: Final = contextvars.ContextVar["FailureRecord | None"]("stored", default=None)


class FailureRecord:
    """The last error of a use. That of a request's own key also gets those of its other keys."""

    __slots__ = ("_failure",)

    _failure: Exception | None


class RequestFailures(FailureRecord):
    """The record of a request without a key of its own, which runs inside this context manager."""

    __slots__ = ("_token",)

    def __init__(self) -> None:
        self._failure = None

    def __enter__(self) -> None:
        self._token = of_request.set(self)

    def __exit__(self, *_error: object) -> None:
        of_request.reset(self._token)


class _NotLoadedError(Unavailable):
    """Stands for what `load` has raised. User code gets that error itself."""


def explain_to_request(error: Exception) -> None:
    """Record why the running request, if there is one, could not load or use a key."""
    if (request := of_request.get()) is None:
        return
    if isinstance(error, Unavailable):
        request._failure = error
    else:
        request._failure = _NotLoadedError("a key could not be loaded")
        request._failure.__cause__ = error


def last_failure(record: FailureRecord) -> Exception | None:
    """Return the error that the store has given this use, unless a later call succeeded."""
    return record._failure


def load_error(failure: Exception | None) -> Exception | None:
    """Return the error that user code has got in place of this failure, if it got another."""
    cause = failure.__cause__ if isinstance(failure, _NotLoadedError) else None
    return cause if isinstance(cause, Exception) else None
