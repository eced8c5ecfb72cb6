"""Which sockets the API's `Acceptor` opens for the host `*`."""

import errno
import socket

import pytest

from coordinator.api.server.acceptor import Acceptor


@pytest.mark.parametrize(
    ("has_ipv6", "expected"), [(True, {"0.0.0.0", "::"}), (False, {"0.0.0.0"})]
)
async def test_a_star_listens_on_each_family_that_the_kernel_has(monkeypatch, has_ipv6, expected):
    requested = set()

    class Socket(socket.socket):
        """Records the address to bind, and really listens on IPv4 loopback."""

        def __init__(self, family, *arguments):
            if family == socket.AF_INET6 and not has_ipv6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(socket.AF_INET, *arguments)

        def setsockopt(self, *_arguments):
            pass

        def bind(self, address):
            requested.add(address[0])
            super().bind(("127.0.0.1", 0))

    acceptor = Acceptor(lambda connection, _peer: connection.close())
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", Socket)
        await acceptor.open("*", 7070)
    acceptor.close()
    assert requested == expected
