"""Finds the session that Flask-SQLAlchemy or Flask-SQLAlchemy-Lite keeps for the current context.

The first keeps its sessions in a registry of its own. The second keeps them in a dict in `g`, whose
name is private, so that dict is recognised by its contents. Both libraries are optional, so they
are looked up in `sys.modules` and never imported.
"""

import sys
import weakref
from typing import Any, Final

_DEFAULT: Final = "default"  # the name under which Lite's `get_session` returns `db.session`


def has_transactions(value: object) -> bool:
    """Whether the value is a database connection or session."""
    return hasattr(type(value), "commit") and hasattr(type(value), "rollback")


def holds_only_sessions(value: object) -> bool:
    """Whether the value is a dict that has connections or sessions, and nothing else."""
    if not isinstance(value, dict) or not value:
        return False
    try:
        return all(map(has_transactions, dict.values(value)))  # a large cache is not copied
    except RuntimeError:  # another thread has changed it
        return all(map(has_transactions, tuple(dict.values(value))))


class ScopedSessions:
    """The sessions of Flask-SQLAlchemy."""

    def __init__(self, extension: Any) -> None:
        self._extension: Final = extension
        self._scoped: Final = extension.session

    @property
    def engines(self) -> Any:
        """The application's engines, by name. None in version 2, which does not list them."""
        return getattr(self._extension, "engines", None)

    def current(self) -> Any:
        """Return `db.session`, which is created if necessary."""
        return self._scoped()

    def existing(self) -> Any:
        """Return the context's session, or None if it has not used one."""
        return self._scoped() if self._scoped.registry.has() else None

    def close(self) -> None:
        """Close the context's session."""
        self._scoped.remove()

    def detach(self) -> None:
        """Take the session out of the context, without closing it."""
        self._scoped.registry.clear()

    def attach(self, session: Any) -> None:
        """Make a detached session that of the current context."""
        self._scoped.remove()
        self._scoped.registry.set(session)

    def forget_with(self, context: object) -> None:
        """Drop a session that a background task opens after the teardown, with the context.

        Its key is the context's `id`, which a later context could get.
        """
        if isinstance(sessions := self._scoped.registry.registry, dict):
            weakref.finalize(context, sessions.pop, id(context), None)


class LiteSessions:
    """The sessions of Flask-SQLAlchemy-Lite. The methods are those of `ScopedSessions`."""

    def __init__(self, extension: Any) -> None:
        self._extension: Final = extension

    @property
    def engines(self) -> Any:
        """The application's engines, by name."""
        return self._extension.engines

    def container(self) -> dict[str, Any]:
        """Return the dict in `g` that has `db.session`, or an empty one if that was not used."""
        own_class = self._extension.sessionmaker.class_
        for value in tuple(vars(sys.modules["flask"].g).values()):
            if holds_only_sessions(value) and isinstance(value.get(_DEFAULT), own_class):
                return value  # type: ignore[no-any-return]
        return {}

    def current(self) -> Any:
        """Return `db.session`, which is created if necessary."""
        return self._extension.session

    def existing(self) -> Any:
        """Return the context's session, or None if it has not used one."""
        return self.container().get(_DEFAULT)

    def close(self) -> None:
        """Close the context's sessions."""
        for session in self.container().values():
            session.close()

    def detach(self) -> None:
        """Take the session out of the context, without closing it."""
        self.container().pop(_DEFAULT, None)

    def attach(self, session: Any) -> None:
        """Make a detached session that of the current context."""
        self.current().close()
        self.container()[_DEFAULT] = session

    def forget_with(self, context: object) -> None:
        """Do nothing, because the sessions are freed with the context's `g`."""


Sessions = ScopedSessions | LiteSessions


def sessions_of(app: Any) -> Sessions | None:
    """Return the sessions of the current application, if it uses one of the two libraries."""
    extension = None if app is None else app.extensions.get("sqlalchemy")
    if isinstance(extension, getattr(sys.modules.get("flask_sqlalchemy_lite"), "SQLAlchemy", ())):
        return LiteSessions(extension)
    if "flask_sqlalchemy" not in sys.modules:  # other extensions use the same key
        return None
    extension = getattr(extension, "db", extension)  # version 2 wraps it
    is_scoped = hasattr(getattr(extension, "session", None), "registry")
    return ScopedSessions(extension) if is_scoped else None
