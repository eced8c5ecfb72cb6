"""A PostgreSQL URL gives the addresses that libpq would try."""

import socket

import pytest

from shard_coordinator.stored.database.addresses import list_addresses

NAMES = {"a": ["192.0.2.1"], "b": ["192.0.2.2", "2001:db8::2"]}
A = {"host": "a", "hostaddr": "192.0.2.1"}
B4, B6 = ({"host": "b", "hostaddr": address} for address in NAMES["b"])


@pytest.fixture(autouse=True)
def _name_server(monkeypatch):
    def resolve(name, *_arguments, **_options):
        if name not in NAMES:
            raise socket.gaierror
        return [(0, 0, 0, "", (address, 0)) for address in NAMES[name]]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.parametrize(
    ("options", "environ", "expected"),
    [
        ({}, {}, [{}]),
        ({"service": "app", "port": "1"}, {}, [{}]),
        ({"host": "a,b", "port": "1"}, {}, [A, B4, B6]),
        ({"host": "a,a", "port": "1,"}, {}, [A | {"port": "1"}, A | {"port": ""}]),
        ({}, {"PGHOST": "a,a", "PGPORT": "1,2"}, [A | {"port": "1"}, A | {"port": "2"}]),
        ({"host": "a"}, {"PGHOST": "b"}, [A]),
        ({"host": "unknown,a"}, {}, [{"host": "unknown"}, A]),
        ({"host": "/run/pg,@pg,"}, {}, [{"host": "/run/pg"}, {"host": "@pg"}, {"host": ""}]),
        ({"host": "b,a", "hostaddr": "192.0.2.2,"}, {}, [B4, A]),
        ({"hostaddr": "::1,::2"}, {}, [{"hostaddr": "::1"}, {"hostaddr": "::2"}]),
    ],
)
def test_each_address_of_each_host_is_listed(options, environ, expected):
    assert list_addresses(options, environ) == expected


def test_load_balancing_changes_the_order():
    options = {"host": "a,b", "load_balance_hosts": "random"}
    assert len({list_addresses(options, {})[0]["hostaddr"] for _ in range(200)}) == 3


def test_lists_of_different_lengths_are_refused():
    with pytest.raises(ValueError, match="as many ports"):
        list_addresses({"host": "a,b", "port": "1,2,3"}, {})
