"""A test database with a `SqlFence`, and the decorator that selects the kinds of database.

The fencing tests use it to check that SQL databases reject a shard's former owner. `SqlFence.admit`
takes a *token*, which is a shard and an epoch. It records the epoch in the caller's transaction,
and rejects a lower one. `kind` is "sqlite", "postgresql" or "mariadb", and the `db` fixture in
`conftest.py` builds a `Database` of that kind.
"""

import contextlib
import sqlite3

import psycopg
import pymysql
import pytest
import sqlalchemy

from shard_coordinator.fencing import SqlFence


def marks_for(kind):
    """Tests that need a SQL server are slow."""
    return [] if kind == "sqlite" else [pytest.mark.slow]


def run_on_databases(*kinds):
    """Run the decorated test once for each of these kinds of database, as its `db`."""
    return pytest.mark.parametrize(
        "kind", [pytest.param(kind, marks=marks_for(kind)) for kind in kinds]
    )


class Database:
    """A database with its usual blocking driver. `login` has the arguments of `connect`."""

    def __init__(self, kind, login):
        self.kind, self.login = kind, login
        self.connections = contextlib.ExitStack()
        """The fixture exits this stack, which closes every connection."""
        self.paramstyle = "qmark" if kind == "sqlite" else "pyformat"
        if kind == "mariadb":
            # The fence cannot detect the server behind a `WrappedCursor`, so name its syntax.
            self.fence = SqlFence(self.paramstyle, insert_verb="INSERT IGNORE", insert_clause="")
        else:
            self.fence = SqlFence(self.paramstyle)
        self._default_connection = self.connect()

    def connect(self, *, autocommit=False, **options):
        options |= self.login
        if self.kind == "sqlite":
            level = None if autocommit else "DEFERRED"
            connection = sqlite3.connect(**options, isolation_level=level, check_same_thread=False)
        elif self.kind == "postgresql":
            connection = psycopg.connect(**options, autocommit=autocommit)
        else:
            connection = pymysql.connect(
                **options, database="fence", autocommit=autocommit, ssl_disabled=True
            )
        self.connections.callback(connection.close)
        return connection

    def sqlalchemy_url(self, driver):
        parts = {"database": "fence", **self.login}
        return sqlalchemy.URL.create(driver, parts.pop("user", None), **parts)

    def execute(self, sql):
        """Run and commit one statement, and return its rows."""
        cursor = self._default_connection.cursor()
        cursor.execute(sql)
        rows = list(cursor.fetchall()) if cursor.description else []
        self._default_connection.commit()
        return rows

    def admit_and_commit(self, token, connection=None):
        connection = connection or self._default_connection
        try:
            self.fence.admit(connection.cursor(), token)
            connection.commit()
        finally:
            connection.rollback()


class WrappedCursor:
    """Hides the driver from the fence, and offers only the three members that a fence needs."""

    def __init__(self, cursor):
        self._cursor, self.execute, self.fetchone = cursor, cursor.execute, cursor.fetchone

    @property
    def rowcount(self):
        return self._cursor.rowcount
