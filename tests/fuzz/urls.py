"""Fuzz targets for URLs and addresses. They only parse, and never resolve or connect."""

import contextlib
import traceback
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import quote

from coordinator.config.settings import url_error
from shard_coordinator._support.parsing.hosts import split_address
from shard_coordinator.link.addresses import (
    PeerAddress,
    WorkerAddress,
    endpoint_of,
    host_of,
    read_address,
)
from shard_coordinator.network.endpoints import normalize_url, parse_endpoints
from shard_coordinator.stored.database.urls import find_database
from tests.fuzz.target import Target, text_of

SECRET: Final = "s3cr3t"  # marks both ends of a password


def parsed_or_none(parse: Callable[[str], Any], text: str) -> Any:
    """Return the result, or None after a ValueError that is the parser's own."""
    try:
        return parse(text)
    except ValueError as error:
        refusal = error
    assert type(refusal) is ValueError, repr(refusal)
    return None


def check_password_is_hidden(parse: Callable[[str], Any], url: str) -> None:
    try:
        parse(url)
    except ValueError as error:
        shown = "".join(traceback.format_exception(error, limit=0))
    else:
        return
    assert SECRET not in shown, shown


def fuzz_sql_url(data: bytes) -> None:
    """Use the input as a URL, as a password that is not quoted, and as one that is."""
    text = text_of(data)
    if (database := parsed_or_none(find_database, text)) is not None:
        assert repr(database) == f"Database(kind={database.kind!r})"
        hash(database.identity)
    for scheme in ("postgresql", "mariadb"):
        check_password_is_hidden(find_database, f"{scheme}://app:{SECRET}{text}{SECRET}@db/app")
        check_password_is_hidden(find_database, f"{scheme}://app:{text}{SECRET}@db/app")
    if password := data.decode(errors="ignore").replace("\0", ""):
        rest = f"app:{quote(password, safe='')}@db/app"
        assert find_database(f"postgresql://{rest}").options["password"] == password
        assert find_database(f"mariadb://{rest}").options["password"] == password.encode()


def fuzz_endpoints(data: bytes) -> None:
    """Fuzz the kit's list of nodes, and the addresses in a node's settings."""
    text = text_of(data)
    if (urls := parsed_or_none(parse_endpoints, text)) is not None:
        assert parse_endpoints(urls) == urls  # `Endpoints` parses them again
    if url_error(text) is None:
        normalize_url(text)  # the kit can use every URL that a node may advertise
    for start in ("http://", ""):
        check_password_is_hidden(parse_endpoints, f"{start}app:{text}{SECRET}@node:7070")
    if (address := parsed_or_none(split_address, text)) is not None:
        assert 1 <= address[1] <= 65535


def fuzz_worker_address(data: bytes) -> None:
    """Fuzz an executor's registered address, and the options from which a worker builds its own."""
    text = text_of(data)
    try:
        address = WorkerAddress.parse(text)
    except ValueError:
        assert (host_of(text), endpoint_of(text)) == (None, text)
    else:
        assert len(address.fingerprint) == 32
        assert (host_of(text), endpoint_of(text)) == (address.host, address.endpoint)
    host, _, port = text.partition(" ")
    with contextlib.suppress(ValueError):
        environ = {"SHARDCTL_ADVERTISE_HOST": host, "SHARDCTL_PEER_PORT": port}
        options = read_address(PeerAddress(), environ)
        if options.advertise_host:
            own = WorkerAddress(options.advertise_host, options.peer_port, bytes(32))
            try:
                read = WorkerAddress.parse(str(own))
            except ValueError as error:
                raise AssertionError(f"other workers cannot read {own}") from error
            assert (read.host.lower(), read.port) == (own.host.lower(), own.port)


TARGETS: Final = {
    "sql_url": Target(
        fuzz_sql_url,
        ("shard_coordinator.stored.database.urls", "urllib.parse"),
        [
            b"postgresql://app:p%40@a:1,b:2/app?sslmode=require",
            b"postgres+psycopg://[::1]/app?host=/run/postgresql",
            b"mariadb://app:pw@db:3306/app?ssl_ca=ca.pem&ssl_verify_identity=true&charset=utf8",
            b"mysql://db/app?unix_socket=/run/db&ssl_disabled=1",
            b"sqlite:///data/app.db?mode=ro",
            b"./counts.db",
            b"${DATABASE_URL}",
            b"1/a?b#c@",
        ],
    ),
    "endpoints": Target(
        fuzz_endpoints,
        (
            "shard_coordinator.network.endpoints",
            "coordinator.runtime.addresses",
            "urllib.parse",
        ),
        [
            b"http://10.0.0.1:7070/, https://node/prefix",
            b"a b:1 [::1]:7070",
            b"https://[fe80::1%25eth0]:7070",
            b"[::1]:7071",
            b"local://",
        ],
    ),
    "worker_address": Target(
        fuzz_worker_address,
        ("shard_coordinator.link.addresses", "urllib.parse"),
        [
            *(str(WorkerAddress(host, 9, bytes(range(32)))).encode() for host in ("::1", "a.b")),
            b"http://10.0.0.1:8000",
            b"[fe80::1%eth0] 9000",
            b"web-1.example. 65535",
        ],
    ),
}
