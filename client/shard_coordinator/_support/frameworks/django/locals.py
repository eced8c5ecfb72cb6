"""Separates what Django keeps in asgiref's `Local`: the language, time zone and cache clients.

asgiref 3.7 keeps them by thread, so a reused thread has those of its last call. Version 3.8 keeps
a mutable dictionary in a context variable, so all copies of a context change each other's values.
Some later versions copy it on write, but still pass cache clients on to other threads.
"""

import contextlib
import contextvars
import sys
from typing import Final

_VARIABLE_NAME: Final = "asgiref.local"


def copy_locals() -> None:
    """Keep this context's changes from the context that it was copied from."""
    if "asgiref.local" not in sys.modules:
        return
    for variable, value in contextvars.copy_context().items():
        if variable.name == _VARIABLE_NAME and isinstance(value, dict):
            variable.set(value.copy())


def forget_inherited_caches() -> None:
    """Make Django create other cache clients, since not all are thread-safe."""
    caches = getattr(sys.modules.get("django.core.cache"), "caches", None)
    if caches is None or not _are_locals_in_context() or not _is_configured():
        return
    for alias in caches:
        with contextlib.suppress(AttributeError):  # it has no client
            del caches[alias]


def reset_locale() -> None:
    """Keep this call's language and time zone from the thread's next call."""
    if _is_configured():
        for name in ("django.utils.timezone", "django.utils.translation.trans_real"):
            if deactivate := getattr(sys.modules.get(name), "deactivate", None):
                deactivate()


def _are_locals_in_context() -> bool:
    return any(variable.name == _VARIABLE_NAME for variable in contextvars.copy_context())


def _is_configured() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and settings.configured
