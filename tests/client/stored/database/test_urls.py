"""A `SqlStore`'s URL means what it means to that database's users, or is refused."""

import ssl
import traceback
from pathlib import Path

import pytest

from shard_coordinator.stored.database.urls import find_database, mysql_tls

SECRET = "s3cr3t"


@pytest.mark.parametrize(
    ("url", "message"),
    [
        (f"host=db password={SECRET}", "neither a URL nor"),
        (f"Server=db;Password={SECRET};", "neither a URL nor"),
        (f"app:{SECRET}@db/app", "neither a URL nor"),
        (f'"postgresql://app:{SECRET}@db/app"', "neither a URL nor"),
        (f"postgresql:/app:{SECRET}@db/app", "neither a URL nor"),
        (f"jdbc:postgresql://db/app?password={SECRET}", "neither a URL nor"),
        ("db:5432", "neither a URL nor"),
        ("DATABASE_URL", "neither a URL nor"),
        ("None", "neither a URL nor"),
        ("${DATABASE_URL}", "not expanded"),
        ("$DATABASE_URL", "not expanded"),
        ("$(DATABASE_URL)", "not expanded"),
        ("%DATABASE_URL%", "not expanded"),
        ("{{ database_url }}", "not expanded"),
        ("sqlite:///${FOLDER}/app.db", "not expanded"),
        ("", "needs a file"),
        (":memory:", "needs a file"),
        ("sqlite:///file::memory:", "needs a file"),
        ("sqlite://counts.db", "sqlite:///relative.db"),
        ("sqlite:///app.db?mode=ro", "must write"),
        (None, "must be a str"),
        ("redis://127.0.0.1", "must begin with sqlite"),
        *(
            (f"{scheme}://app:{password}@db/app", "malformed")
            for scheme in ("postgresql", "mariadb")
            for password in (f"{SECRET}/x", f"1/{SECRET}")
        ),
        (f"postgresql://app:x@{SECRET}@db/app", "malformed"),
        (f"postgresql://app:%{SECRET}@db/app", "malformed"),
        (f"postgresql://app:{SECRET}@[db/app", "malformed"),
        (f"postgresql+asyncpg://app:{SECRET}@db/app?tls=1", "unknown option"),
        (f"mariadb://app:{SECRET}#x@db/app", "malformed"),
        (f"mariadb://app:1?{SECRET}@db/app", "malformed"),
        (f"mariadb://app:1/x?{SECRET}@db/app", "malformed"),
        (f"mariadb://app:{SECRET}\udcff@db/app", "malformed"),
        ("counts.db\0", "NUL character"),
        (f"sqlite:///{'a' * 300}?mode=ro", "must write"),
        ("mariadb://127.0.0.1", "must name a database"),
        ("mysql+pymysql://127.0.0.1/a?tls=1", "unknown option 'tls'"),
        ("mariadb://db/app?ssl_disabled=flase", "true or false"),
        ("host=prod.db", "neither a URL nor"),
        ("sqlite:///:memory:?cache=shared", "needs a file"),
    ],
)
def test_a_wrong_url_is_refused_without_showing_its_password(url, message):
    with pytest.raises((TypeError, ValueError), match=message) as raised:
        find_database(url)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("counts.db", {"database": "counts.db"}),
        ("data/my state", {"database": "data/my state"}),
        ("/var/lib/app@2/a=b.db", {"database": "/var/lib/app@2/a=b.db"}),
        (r"C:\data\app.db", {"database": r"C:\data\app.db"}),
        ("data/v=1/s.db", {"database": "data/v=1/s.db"}),
        ("v=1/app@2.db", {"database": "v=1/app@2.db"}),
        ("sqlite:///s.db?check_same_thread=False&timeout=5", {"database": "s.db"}),
        (Path("a=b"), {"database": "a=b"}),
        ("sqlite+aiosqlite:///a=b", {"database": "a=b"}),
        (" postgres://db/app\r\n", {"host": "db", "dbname": "app"}),
        ("postgresql://a:1,b:2/app?user=me@x", {"host": "a,b", "port": "1,2", "user": "me@x"}),
        ("postgresql://app:p%40%2F@db/app", {"password": "p@/"}),
        ("MariaDB://app:p@ss@db/app?charset=utf8mb4", {"password": b"p@ss", "port": 3306}),
    ],
)
def test_ordinary_spellings_are_accepted(url, expected):
    database = find_database(url)
    assert database.options.items() >= expected.items()
    assert "password" not in repr(database)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("ssl_ca=CA", (ssl.CERT_REQUIRED, False)),
        ("ssl_ca=CA&ssl_verify_identity=true", (ssl.CERT_REQUIRED, True)),
        ("ssl_verify_identity=1", (ssl.CERT_REQUIRED, True)),
        ("ssl_verify_cert=1", (ssl.CERT_REQUIRED, False)),
        ("ssl_ca=CA&ssl_verify_cert=false", (ssl.CERT_NONE, False)),
        ("ssl_disabled=false", None),
        ("ssl_ca=&ssl_verify_cert=", None),
        ("ssl_verify_cert=required", (ssl.CERT_REQUIRED, False)),
        ("ssl_ca=CA&ssl_disabled=1", None),
    ],
)
def test_mariadbs_tls_options(query, expected, monkeypatch):
    monkeypatch.setattr(
        ssl, "create_default_context", lambda **_: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    )
    context = mysql_tls(find_database(f"mariadb://db/app?{query}").options)
    assert (context and (context.verify_mode, context.check_hostname)) == expected


@pytest.mark.parametrize("url", ["sqlite:///s.db?check_same_thread=False", "STATE", "app:1"])
def test_a_file_that_release_0_4_0_created_stays_in_use(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = url.removeprefix("sqlite:///")
    Path(name).touch()
    assert find_database(url).options == {"database": name}
