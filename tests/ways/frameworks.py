"""Django and Flask, as the bodies of those names use them.

The kit supports a framework once the process has imported it, so a process plays only the scenes
of one framework.
"""

import contextlib
import threading
from collections import defaultdict


class NoFramework:
    def enter_main_thread(self):
        """Prepare the thread that enters the executor."""

    def request(self):
        """Return what a server enters around each request in a thread."""
        return contextlib.nullcontext()

    def use(self, piece):
        """Do the piece's work with the framework."""

    def complete(self, record):
        """Add what is known at the end of the scene."""


class Django(NoFramework):
    def __init__(self):
        from django.conf import settings
        from django.db import connections

        if not settings.configured:
            database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}
            settings.configure(DATABASES={"default": database})
        self._connections = connections
        self._broken, self._threads = [], {}
        type(connections["default"]).is_usable = lambda one: one.connection not in self._broken

    @contextlib.contextmanager
    def request(self):
        try:
            yield
        finally:
            self._connections.close_all()

    def use(self, piece):
        """Make a query, and leave the connection broken, as a restart of the database does."""
        wrapper = self._connections["default"]
        piece.has_broken_connection = wrapper.connection in self._broken
        wrapper.cursor().execute("SELECT 1")
        self._broken.append(wrapper.connection)
        wrapper.errors_occurred = True
        self._threads[wrapper] = threading.current_thread()

    def complete(self, record):
        record.leaked_connections = sum(
            wrapper.connection is not None and not thread.is_alive()
            for wrapper, thread in self._threads.items()
        )


class Flask(NoFramework):
    def __init__(self):
        import flask

        self._flask, self._app = flask, flask.Flask("program")
        self._uses = []  # it keeps each context alive, so that no two have the same `id`

    def enter_main_thread(self):
        self._app.app_context().push()  # as in a `flask` command
        self._note_use()

    @contextlib.contextmanager
    def request(self):
        with self._app.app_context():
            self._note_use()
            yield

    def use(self, piece):
        piece.has_app_context = self._flask.has_app_context()
        if piece.has_app_context:
            self._note_use()

    def _note_use(self):
        self._uses.append((self._flask.g._get_current_object(), threading.current_thread()))

    def complete(self, record):
        threads = defaultdict(set)
        for context, thread in self._uses:
            threads[id(context)].add(thread)
        record.threads_per_app_context = max(map(len, threads.values()))


def framework_of(scene):
    return {"django": Django, "flask": Flask}.get(scene.body, NoFramework)
