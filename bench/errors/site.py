"""Four web hosts behind the HAProxy of configs/web, and their coordinator if they need one."""

import contextlib
import re
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from bench.errors.app import NAMESPACE
from bench.errors.fault import Fault, write_fault
from bench.hosts import Hosts, empty_hosts, running_node
from tests.ports import free_ports
from tests.rig.nodes import Nodes
from tests.rig.owner_proxy import HAPROXY
from tests.rig.processes import Processes
from tests.rig.web_servers import wait_for_port

HOSTS: Final = ("web1", "web2", "web3", "web4")
SPARE_HOST: Final = "web5"
"""The proxy knows it from the start, but only a release starts it."""
_PROXY_EXAMPLE: Final = Path(__file__).parents[2] / "configs" / "web" / "haproxy.cfg"


class System(NamedTuple):
    column: str
    factory: str
    """Its function in `bench.errors.app`."""
    is_ours: bool = True


SYSTEMS: Final = {
    "hashing": System("HAProxy's hashing", "hashed", is_ours=False),
    "default": System("Ours, by default", "sharded"),
    "health": System("Ours, with `health=`", "sharded_with_check"),
}


@dataclass(frozen=True, slots=True)
class Site:
    system: System
    url: str
    port_by_host: Mapping[str, int]
    hosts: Hosts
    nodes: Nodes | None

    async def start_host(self, host: str, version: str = "1") -> None:
        argv = ["uvicorn", f"bench.errors.app:{self.system.factory}", "--factory"]
        argv += [f"--port={self.port_by_host[host]}", "--no-access-log", "--timeout-lame-duck=5"]
        await self.hosts.start(host, argv, APP_VERSION=version)

    def set_fault(self, host: str, fault: Fault) -> None:
        write_fault(self.hosts.folder(host), fault)


def proxy_config(port: int, port_by_host: Mapping[str, int], *, is_hashed: bool) -> str:
    """Return the manual's configuration for loopback, without TLS."""
    text = re.sub(r"(?m)^( +bind) .*", rf"\1 127.0.0.1:{port}", _PROXY_EXAMPLE.read_text())
    servers = "".join(f"    server {host} 127.0.0.1:{at}\n" for host, at in port_by_host.items())
    text = re.sub(r"(?m)(^ +server .*\n)+", servers, text)
    if is_hashed:
        text = text.replace("balance roundrobin", "balance uri\n    hash-type consistent")
    return f"global\n    nbthread 1\n    maxconn 900\n{text}"


@contextlib.asynccontextmanager
async def running_site(folder: Path, system: System) -> AsyncIterator[Site]:
    """Yield a site whose hosts accept connections. They may not be ready yet."""
    port, *host_ports = free_ports(len(HOSTS) + 2)
    port_by_host = dict(zip([*HOSTS, SPARE_HOST], host_ports, strict=True))
    config = folder / "haproxy.cfg"
    config.write_text(proxy_config(port, port_by_host, is_hashed=not system.is_ours))
    async with (
        Processes(folder) as proxy,
        empty_hosts(folder) as hosts,
        running_node(hosts, NAMESPACE) if system.is_ours else contextlib.nullcontext() as nodes,
    ):
        site = Site(system, f"http://127.0.0.1:{port}", port_by_host, hosts, nodes)
        for host in HOSTS:
            await site.start_host(host)
        for host in HOSTS:
            await wait_for_port(port_by_host[host])
        await proxy.start("haproxy", [HAPROXY, "-db", "-f", str(config)])
        await wait_for_port(port)
        yield site
