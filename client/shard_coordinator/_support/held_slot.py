"""Lets the code of a request or a job give up its slot before a long wait."""

import contextvars
from collections.abc import Callable
from typing import Final

release_slot: Final = contextvars.ContextVar[Callable[[], object] | None](
    "release_slot", default=None
)
"""Call it on the event loop. The code goes on without a slot, and further calls do nothing."""
