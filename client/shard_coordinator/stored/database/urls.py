"""Reads the URL of a `SqlStore`. No error repeats the URL, because it may contain a password."""

import importlib
import logging
import os
import re
import ssl
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from shard_coordinator._support.extras import install_command
from shard_coordinator._support.parsing.values import parse_boolean
from shard_coordinator._support.secret_values import Secret, SecretBytes
from shard_coordinator.network.tls_contexts import client_context

_log: Final = logging.getLogger("shard_coordinator.stored")

# Every release of psycopg 3 works.
_PYMYSQL_MIN: Final = (1, 0)  # for `ssl_disabled`
_SQLITE_MIN: Final = (3, 24)  # for `ON CONFLICT`
_URL: Final = re.compile(
    r"(?P<scheme>[a-z0-9]+)(?:\+\w+)?://(?P<rest>.*)", re.IGNORECASE | re.DOTALL
)
_VARIABLE: Final = re.compile(r"\$[{(]|^\$|\{\{|%\w+%")
_EXPLICIT_PATH: Final = re.compile(r"[\w.~-]*[/\\]|[A-Za-z]:[/\\]")  # it begins with a folder
_SQLITE_FILE: Final = re.compile(r"(?!host=)[\w.@=/-]+\.(db|sqlite3?)")
_SQLITE_WITHOUT_WRITES: Final = {("mode", "ro"), ("mode", "memory"), ("immutable", "1")}
# Connection strings, quotes and templates, the name of a variable, and a missing setting.
_NOT_A_PATH: Final = re.compile(r"[=:@$<{\"']|^[A-Z_]+$|^(None|null|undefined)$")
_FORMS: Final = (
    "use postgresql://USER:PASSWORD@HOST/NAME, mariadb://USER:PASSWORD@HOST/NAME or sqlite:///FILE"
)
_MALFORMED: Final = (
    "the URL is malformed or has an unknown option; in its user and password, write special"
    " characters such as @ / ? # % with `urllib.parse.quote(text, safe='')`"
)
_MYSQL_FILES: Final = {"unix_socket", "ssl_ca", "ssl_cert", "ssl_key"}
_MYSQL_FLAGS: Final = {"ssl_disabled", "ssl_verify_cert", "ssl_verify_identity"}


@dataclass(frozen=True, slots=True)
class Database:
    """Where a database is."""

    kind: str  # sqlite, postgresql or mysql
    options: dict[str, Any] = field(repr=False)  # for its driver

    @property
    def file(self) -> str | None:
        """The path of a SQLite database, as it was given."""
        return self.options["database"] if self.kind == "sqlite" else None

    @property
    def identity(self) -> tuple[object, ...]:
        """Equal for URLs that name the same database in the same way."""
        if self.kind == "sqlite":
            return self.kind, os.path.realpath(self.options["database"])
        names = ("host", "port", "unix_socket", "user", "dbname", "database", "options", "service")
        return self.kind, *map(self.options.get, names)


def find_database(url: str | os.PathLike[str]) -> Database:
    """Check the URL and import its driver, without connecting."""
    if isinstance(url, os.PathLike):
        return _sqlite(os.fspath(url))
    if not isinstance(url, str):
        raise TypeError(f"the URL must be a str, got {type(url).__name__}; {_FORMS}")
    text = url.strip()
    if "\0" in text:  # libpq would ignore the rest
        raise ValueError("the URL contains a NUL character; remove it")
    if (parts := _URL.fullmatch(text)) is None:
        return _sqlite(_bare_path(text))
    scheme, rest = parts["scheme"].lower(), parts["rest"]
    if scheme == "sqlite":
        return _sqlite(rest[1:] if rest.startswith("/") else "")
    if scheme in {"postgresql", "postgres"}:
        return Database("postgresql", _postgresql_options(rest))
    if scheme in {"mariadb", "mysql"}:
        _require_pymysql()
        return Database("mysql", _mysql_options(rest))
    raise ValueError(f"the URL must begin with sqlite, postgresql or mariadb, not {scheme!r}")


def _import(module: str, package: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ImportError(f"this database needs a driver: {install_command(package)}") from error


def _require_pymysql() -> None:
    found = _import("pymysql", "pymysql").VERSION[:2]  # `__version__` imitates another driver's
    if found < _PYMYSQL_MIN:
        lowest = _dotted(_PYMYSQL_MIN)
        raise ImportError(
            f"this database needs PyMySQL {lowest} or later, but {_dotted(found)} is installed:"
            f" {install_command(f'pymysql>={lowest}')}"
        )


def _require_sqlite() -> None:
    if (found := importlib.import_module("sqlite3").sqlite_version_info) < _SQLITE_MIN:
        raise ImportError(
            f"the store needs SQLite {_dotted(_SQLITE_MIN)} or later, but this Python has"
            f" {_dotted(found)}; use a Python with a newer one, or another database"
        )


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def _bare_path(text: str) -> str:
    if _EXPLICIT_PATH.match(text) or _SQLITE_FILE.fullmatch(text) or _is_file(text):
        return text
    if _NOT_A_PATH.search(text) and text != ":memory:" and not _VARIABLE.search(text):
        raise ValueError(f"the database is given as neither a URL nor a file's path; {_FORMS}")
    return text


def _sqlite(text: str) -> Database:
    _require_sqlite()
    if _is_file(text):
        return Database("sqlite", {"database": text})
    if _VARIABLE.search(text):
        raise ValueError(f"the URL contains a variable that was not expanded; {_FORMS}")
    path, _, query = text.partition("?")  # options such as SQLAlchemy's `check_same_thread`
    if path in {"", ":memory:"} or path.startswith("file:"):
        raise ValueError(
            "a SQLite database needs a file: sqlite:///relative.db or sqlite:////absolute.db"
        )
    if _SQLITE_WITHOUT_WRITES.intersection(parse_qsl(query)):
        raise ValueError("the store must write its file; remove `mode` or `immutable` from the URL")
    return Database("sqlite", {"database": path})


def _is_file(text: str) -> bool:
    """Release 0.4.0 took any text for a file's name, options included. Such a file stays in use."""
    return text != ":memory:" and os.path.isfile(text)  # noqa: PTH113 - it never raises


def _postgresql_options(rest: str) -> dict[str, Any]:
    psycopg = _import("psycopg", "psycopg[binary]")
    try:
        options: dict[str, Any] | None = psycopg.conninfo.conninfo_to_dict(f"postgresql://{rest}")
    except psycopg.Error, UnicodeError:
        options = None
    if options is None:  # outside the handler, so that libpq's text is not chained
        raise ValueError(_MALFORMED)
    # A `/` or `@` in the password moves a part of it into these, which connection errors show.
    is_split = "@" in options.get("host", "")[1:] or not re.fullmatch(
        r"[0-9,]*", options.get("port", "")
    )
    if is_split or ("@" in options.get("dbname", "") and "user" not in options):
        raise ValueError(_MALFORMED)
    # libpq marks the options that must not be displayed, such as `password` and `sslpassword`.
    secret = {one.keyword.decode() for one in psycopg.pq.Conninfo.parse(b"") if one.dispchar}
    return {name: Secret(text) if name in secret else text for name, text in options.items()}


def _mysql_options(rest: str) -> dict[str, Any]:
    try:
        url = urlsplit(f"//{rest}")
        port = None if "@" in url.path + url.fragment else url.port or 3306
        password = SecretBytes(unquote(url.password or "").encode())
    except ValueError:
        port = None
    if port is None or ("@" in url.query and not url.path):
        raise ValueError(_MALFORMED)
    options: dict[str, Any] = {
        "host": url.hostname,
        "port": port,
        "user": unquote(url.username or "") or None,
        "password": password,
        "database": unquote(url.path[1:]),
    }
    if not options["database"]:
        raise ValueError("the URL must name a database: mariadb://USER:PASSWORD@HOST/DATABASE")
    for name, text in parse_qsl(url.query, keep_blank_values=True):
        if not text and "@" not in name:  # as from a template whose variable is empty
            continue
        if name in _MYSQL_FLAGS:
            options[name] = _mysql_flag(name, text)
        elif name in _MYSQL_FILES:
            options[name] = text
        elif name != "charset" and "@" in url.query:  # the name may be a part of the password
            raise ValueError(_MALFORMED)
        elif name != "charset":
            known = ", ".join(sorted(_MYSQL_FILES | _MYSQL_FLAGS))
            raise ValueError(f"the URL has the unknown option {name!r}; known are {known}")
    if options.get("ssl_disabled") and _asks_for_tls(options):
        _log.warning("tls_disabled hint=%r", "ssl_disabled overrides the URL's other TLS options")
    return options


def _mysql_flag(name: str, text: str) -> bool:
    flag = parse_boolean(text)
    if flag is None and name == "ssl_disabled":
        raise ValueError(f"the URL's option {name} must be true or false")
    return flag is not False  # a word such as "required" asks for verification


def _asks_for_tls(options: dict[str, Any]) -> bool:
    return any(options[name] for name in options if name[:4] == "ssl_" and name != "ssl_disabled")


def mysql_tls(options: dict[str, Any]) -> ssl.SSLContext | None:
    """Return the context that the options ask for, with the meanings of the `mysql` program."""
    if options.get("ssl_disabled") or not _asks_for_tls(options):
        return None
    context = client_context(options.get("ssl_ca"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # MySQL's generated certificates fail it
    context.check_hostname = options.get("ssl_verify_identity", False)
    if not (context.check_hostname or options.get("ssl_verify_cert", "ssl_ca" in options)):
        context.verify_mode = ssl.CERT_NONE
    if "ssl_cert" in options:
        context.load_cert_chain(options["ssl_cert"], options.get("ssl_key"))
    return context
