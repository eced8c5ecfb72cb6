"""Every TLS connection refuses a wrong server after a library has replaced `ssl.SSLContext`."""

import re
import tomllib

import pytest

from tests.client.fencing import servers as database_servers
from tests.docs.pages import ROOT
from tests.packages import install

pytestmark = pytest.mark.long

LIBRARIES = ("truststore", "gevent", "eventlet")
EARLY_PATCHES = [f"{library}:{when}" for library in LIBRARIES for when in ("first", "imported")]
PATCHES = [*EARLY_PATCHES, *(f"{library}:created" for library in LIBRARIES)]
RIGHT_REQUESTS = [
    ("ours", "file", None),
    ("ours", "certificate", "client"),
    ("ours", "context", None),
    ("public", "system", None),
]


@pytest.fixture(scope="module")
def lowest_aiohttp(tmp_path_factory):
    """The lowest version that the kit allows, and a folder that has it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    version = re.search(r"aiohttp>=([\d.]+)", " ".join(project["dependencies"]))[1]
    return version, install(tmp_path_factory.mktemp("aiohttp"), f"aiohttp=={version}")


@pytest.mark.parametrize(
    ("patch", "loop"),
    [(patch, "asyncio") for patch in PATCHES]
    + [(patch, "uvloop") for patch in PATCHES if "truststore" in patch],
)
async def test_only_the_right_node_gets_the_token(servers, run_program, patch, loop):
    result = await run_program("kit", patch, loop, *servers.urls.values())
    assert servers.requests == RIGHT_REQUESTS, result
    assert ["clients/api-ca.pem" in error for error in result["errors"]] == [True] * 8, result


@pytest.mark.parametrize("library", [*LIBRARIES, "fallback"])
async def test_the_lowest_aiohttp_does_the_same(servers, run_program, lowest_aiohttp, library):
    version, folder = lowest_aiohttp
    arguments = [f"{library}:imported", "asyncio", *servers.urls.values()]
    result = await run_program("kit", *arguments, PYTHONPATH=folder)
    assert result["aiohttp"] == version
    assert servers.requests == ([] if library == "fallback" else RIGHT_REQUESTS), result
    assert await run_program("links", f"{library}:imported", PYTHONPATH=folder) == [1, 0]


@pytest.mark.parametrize("when", ["first", "imported"])
async def test_a_renewed_certificate_is_presented_under_truststore(servers, run_program, when):
    await run_program("renewal", f"truststore:{when}", servers.urls["public"])
    assert [name for _, token, name in servers.requests if token] == ["client", "renewed"]


@pytest.mark.parametrize("patch", [*PATCHES, "fallback:imported"])
async def test_only_the_right_worker_gets_a_proof(run_program, patch):
    assert await run_program("links", patch) == [1, 0]


@pytest.fixture(scope="module")
def database_urls(certificates):
    """For two servers with the system's CA: a URL that names another CA, and two that are right."""
    certificate = certificates / "public/localhost"
    with (
        database_servers.mariadb(certificate) as mariadb,
        database_servers.postgresql(certificate=certificate) as postgresql,
    ):
        address = "{user}:{password}@{host}:{port}/fence"
        mariadb_url = f"mariadb://{address}?".format(**mariadb)
        postgresql_url = f"postgresql://{address}?sslmode=verify-ca&".format(**postgresql)
        yield [
            f"{mariadb_url}ssl_ca=ours/ca.pem",
            f"{postgresql_url}sslrootcert=ours/ca.pem",
            f"{mariadb_url}ssl_ca=public/ca.pem",
            f"{mariadb_url}ssl_verify_cert=1",
            f"{postgresql_url}sslrootcert=public/ca.pem",
        ]


@pytest.mark.parametrize("patch", EARLY_PATCHES)
async def test_a_store_trusts_only_the_ca_in_its_url(database_urls, run_program, patch):
    mariadb, postgresql, *others = await run_program("databases", patch, *database_urls)
    assert "`ssl_ca`" in mariadb
    assert "certificate verify failed" in postgresql
    assert others == [None] * 3


async def test_an_older_pymysql_sends_no_login_without_tls(run_program, tmp_path):
    with database_servers.mariadb() as login:
        url = "mariadb://{user}:wrong@{host}:{port}/fence?ssl_verify_cert=1".format(**login)
        folder = install(tmp_path, "pymysql<1.2")
        (error,) = await run_program("databases", "none:never", url, PYTHONPATH=folder)
    assert "the server does not offer it" in error  # a login would be denied


async def test_two_first_blocking_calls_do_not_deadlock_under_gevent(servers, run_program):
    assert await run_program("first_calls", "gevent:imported", servers.urls["ours"]) == 2
