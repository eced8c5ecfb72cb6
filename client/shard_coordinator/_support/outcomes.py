"""Keeps the errors that the kit handles out of its tasks' results.

Sentry's `AsyncioIntegration` reports each task that ends with an exception, even if another task
retrieves it and retries.
"""

from collections.abc import Awaitable, Callable


async def outcome_of[**P, T](
    function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
) -> T | Exception:
    """Return the function's result, or the error that it raises."""
    try:
        return await function(*args, **kwargs)
    except Exception as error:  # noqa: BLE001 - the caller handles it
        return error
