"""A stub resolver for the running event loop, and for `HostName`, which the kit and Raft use.

Tests of nodes that are addressed by name use it to make a name change its address, resolve slowly
or disappear.
"""

import asyncio
import socket
import time
from collections import Counter

from shard_coordinator.network.host_names import host_name


class StubDns:
    """Resolves the names in `records`. The loop finds no others, and `HostName` none in `.test`."""

    def __init__(self, monkeypatch):
        self.records = {}  # the IPv4 address of each host name; `HostName` also takes a list
        self.hanging = set()  # `HostName` waits for as long as its name is here
        self.delay_s = 0.0  # of each lookup by `HostName`
        self.lookups = Counter()  # that `HostName` has begun, by name
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._getaddrinfo)
        look_up = socket.getaddrinfo

        def look_up_in_thread(host, *arguments, **options):
            self.lookups[host] += 1
            if self.delay_s and host in self.records:
                time.sleep(self.delay_s)
            while host in self.hanging and socket.getaddrinfo is look_up_in_thread:
                time.sleep(0.01)
            record = self.records.get(host, [] if str(host).endswith(".test") else host)
            if record == []:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            ips = record if isinstance(record, list) else [record]
            return [entry for ip in ips for entry in look_up(ip, *arguments, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", look_up_in_thread)
        host_name.cache_clear()

    async def _getaddrinfo(self, host, port, **_options):
        address = host if host.startswith("127.") else self.records.get(host)
        if address is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port or 0))]
