"""A stub resolver for the running event loop and the kit.

Tests of nodes that are addressed by name use it to make a name change its address, resolve slowly
or disappear.
"""

import asyncio
import socket

from shard_coordinator._support.connection.host_names import host_name


class StubDns:
    """Resolves the names in `records` after `delay_s`. The loop finds no other names."""

    def __init__(self, monkeypatch):
        self.records = {}  # the IPv4 address of each host name
        self.delay_s = 0.0
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._getaddrinfo)
        look_up = socket.getaddrinfo

        def look_up_for_kit(host, *arguments, **options):  # which it calls in its own threads
            return look_up(self.records.get(host, host), *arguments, **options)

        monkeypatch.setattr(socket, "getaddrinfo", look_up_for_kit)
        host_name.cache_clear()

    async def _getaddrinfo(self, host, port, **_options):
        address = host
        if not host.startswith("127."):  # a loopback address needs no lookup
            await asyncio.sleep(self.delay_s)
            address = self.records.get(host)
        if address is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port or 0))]
