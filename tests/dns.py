"""A stub resolver for the running event loop and the kit.

Tests of nodes that are addressed by name use it to make a name change its address, resolve slowly
or disappear.
"""

import asyncio
import socket
import time

from shard_coordinator.network.host_names import host_name


class StubDns:
    """Resolves the names in `records` after `delay_s`. The loop finds no other names."""

    def __init__(self, monkeypatch):
        self.records = {}  # the IPv4 address of each host name; the kit also takes a list
        self.hanging = set()  # the kit's lookup of a name waits for as long as it is here
        self.delay_s = 0.0
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._getaddrinfo)
        look_up = socket.getaddrinfo

        def look_up_for_kit(host, *arguments, **options):  # which it calls in its own threads
            while host in self.hanging and socket.getaddrinfo is look_up_for_kit:
                time.sleep(0.01)
            record = self.records.get(host, host)
            if record == []:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            ips = record if isinstance(record, list) else [record]
            return [entry for ip in ips for entry in look_up(ip, *arguments, **options)]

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
