"""Keeps a forwarded request from passing for anonymous when its `user` could not be sent.

Middleware outside ours may set `user`, `auth` and `session` to objects of the worker that received
the request. If they were just missing in the owner, `scope.get("user")` would find nobody. Refusing
all such requests would break the programs that need them only in the key function, or on other
routes. So the owner gets a placeholder, which fails at any use.
"""

import functools
import sys
from collections.abc import Mapping
from typing import Final, NoReturn

from shard_coordinator.asgi.base.messages import Scope
from shard_coordinator.asgi.link.portable import plain_items

NAMES: Final = frozenset({"user", "auth", "session"})
# In the scope: those of `NAMES` that were not sent, and whether each is a lazy object of Django.
NOT_SENT: Final = "shard_coordinator.not_sent"
_DJANGO: Final = "django.utils.functional"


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
            scope[name] = sys.modules[_DJANGO].SimpleLazyObject(functools.partial(_refuse, name))


def _refuse(name: str) -> NoReturn:
    raise RuntimeError(
        f"the request was forwarded without its {name!r}, which middleware outside ShardMiddleware"
        " has set; put that middleware inside ShardMiddleware"
    )


class _Placeholder:
    """Raises an error that `getattr` and `hasattr` do not hide."""

    def __init__(self, name: str) -> None:
        object.__setattr__(self, "name", name)

    def __repr__(self) -> str:
        return "<not forwarded>"

    def _fail(self, *_: object) -> NoReturn:
        _refuse(object.__getattribute__(self, "name"))

    __getattribute__ = __setattr__ = __bool__ = __eq__ = __hash__ = __str__ = _fail
    __getitem__ = __setitem__ = __delitem__ = __iter__ = __len__ = _fail
