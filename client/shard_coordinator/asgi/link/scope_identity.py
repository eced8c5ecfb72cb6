"""Keeps a forwarded request from passing for anonymous when its `user` could not be sent.

Middleware outside ours may set `user`, `auth` and `session`, in the scope or in its state, to
objects of the worker that received the request. If they were just missing in the owner,
`scope.get("user")` would find nobody. Refusing all such requests would break the programs that need
them only in the key function, or on other routes. So the owner gets a placeholder, which fails at
any use.

Error trackers look at each request's user, as in `getattr(user, "email", None)`, and must not fail
the request. So a default hides the error for the names that they read. Any other name may decide
who may do what, as in `getattr(user, "suspended", False)`.
"""

import sys
from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NoReturn

from shard_coordinator.asgi.base.messages import Scope
from shard_coordinator.link.portable import plain_items

NAMES: Final = frozenset({"user", "auth", "session"})
# In the scope: those of `NAMES` that were not sent, and whether each is a lazy object of Django.
NOT_SENT: Final = "shard_coordinator.not_sent"
_DJANGO: Final = "django.utils.functional"
_READ_BY_TRACKERS: Final = frozenset({"id", "username", "email"})


def portable_identity(scope: Scope) -> Scope:
    """Return what the owner gets of `NAMES`. A session stays, because its changes would be lost."""
    names = NAMES.intersection(scope)
    lazy = getattr(sys.modules.get(_DJANGO), "LazyObject", ())
    is_lazy = {name: issubclass(type(scope[name]), lazy) for name in names}
    sent = plain_items((name, scope[name]) for name in names - {"session"} if not is_lazy[name])
    return {**sent, NOT_SENT: {name: is_lazy[name] for name in names.difference(sent)}}


def add_placeholders(scope: Scope, not_sent: Mapping[str, bool]) -> None:
    """Stand in for the values that were not sent. Inner middleware may still replace them.

    Channels' layers replace nothing, but fill in the lazy objects that they find. If they find a
    session, they also leave it to an outer layer to save it with the HTTP response.
    """
    for name, is_lazy in not_sent.items():
        if not (is_lazy and _DJANGO in sys.modules):
            scope[name] = _Placeholder(name)
        elif name != "session" or scope["type"] != "http":
            scope[name] = sys.modules[_DJANGO].SimpleLazyObject(partial(_Placeholder, name))


def mark_unset(state: dict[str, Any], name: str) -> None:
    """Stand in for a value of the request's state that was not sent, or remove its default."""
    if name in NAMES:
        state[name] = _Placeholder(name)
    else:
        state.pop(name, None)


class _NotForwardedError(AttributeError, RuntimeError):
    """An error that `getattr` and `hasattr` take for a missing attribute."""


class _Placeholder:
    """Raises `RuntimeError` at any use."""

    def __init__(self, name: str) -> None:
        text = (
            f"the request was forwarded without its {name!r}, which middleware outside"
            " ShardMiddleware has set; put that middleware inside ShardMiddleware"
        )
        object.__setattr__(self, "text", text)

    def __repr__(self) -> str:
        return "<not forwarded>"

    def __getattribute__(self, attribute: str) -> NoReturn:
        kind = _NotForwardedError if attribute in _READ_BY_TRACKERS else RuntimeError
        raise kind(object.__getattribute__(self, "text"))

    def _fail(self, *_: object) -> NoReturn:
        raise RuntimeError(object.__getattribute__(self, "text"))

    __setattr__ = __bool__ = __eq__ = __hash__ = __str__ = _fail
    __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = _fail
