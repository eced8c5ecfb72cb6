"""The compared systems: four workers behind HAProxy, and a node if they need one."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from bench.errors.site import HOSTS, proxy_config
from bench.skew.app import HELD_LINE
from bench.skew.scenes import Scene
from bench.sources import run_servers_of
from tests.ports import free_ports
from tests.rig.owner_proxy import HAPROXY
from tests.rig.releases import LAST_RELEASE
from tests.rig.web_servers import Servers, wait_for_port


class System(NamedTuple):
    column: str
    factory: str
    """Its function in `bench.skew.app`."""
    bottlenecks: tuple[str, ...] = ("loop", "socket", "pool")
    """It runs in the scenes that have one of these."""
    balance_factor: int = 0
    """HAProxy's `hash-balance-factor`, which is off at 0."""

    @property
    def is_hashed(self) -> bool:
        return self.factory == "plain"


SYSTEMS: Final = {
    "hashing": System("Hashing", "plain"),
    "bounded": System("Bounded loads", "plain", ("loop", "pool"), balance_factor=150),
    "release": System(f"Ours, {LAST_RELEASE}", "sharded"),
    "default": System("Ours, by default", "sharded"),
    "limited": System("Ours, with `max_concurrent_requests`", "limited", ("pool",)),
}


@dataclass(frozen=True, slots=True)
class Site:
    url: str
    servers: Servers

    def add_late_worker(self) -> None:
        """Let the last worker go on with its start."""
        stdin = self.servers.processes.running[HOSTS[-1]].stdin
        assert stdin is not None
        stdin.write(b"\n")


def configure_proxy(system: System, port: int, port_by_host: Mapping[str, int]) -> str:
    """Return the manual's configuration, with the changes that hashing needs to do its best."""
    text = proxy_config(port, port_by_host, is_hashed=system.is_hashed)
    text = text.replace("maxconn 900", "maxconn 4000")  # an overloaded worker collects requests
    if not system.is_hashed:
        return text
    # A busy worker would fail an HTTP check, and its keys would then run on two servers.
    text = text.replace("    option httpchk GET /ready\n", "")
    # A server's points on the ring grow with its weight. With few, the shares are uneven.
    text = text.replace("default-server", "default-server weight 100")
    factor = f"hash-balance-factor {system.balance_factor}"
    return text.replace("hash-type consistent", f"hash-type consistent\n    {factor}")


@contextlib.asynccontextmanager
async def running_site(
    folder: Path, tree: Path, system: System, scene: Scene
) -> AsyncIterator[Site]:
    """Yield a site that runs the product of `tree`."""
    async with run_servers_of(tree, folder) as servers:
        if not system.is_hashed:
            await servers.start_dev_node()
        port, *ports = free_ports(1 + len(HOSTS))
        port_by_host = dict(zip(HOSTS, ports, strict=True))
        app = (f"bench.skew.app:{system.factory}", "--factory", "--no-access-log")
        held = HOSTS[-1] if scene.has_late_worker else None
        for host, host_port in port_by_host.items():
            await servers.start(
                host,
                host_port,
                *("uvicorn", *app, f"--port={host_port}"),
                SHARDCTL_WORKER_NAME=host,
                BOTTLENECK=scene.bottleneck,
                SLOTS=str(scene.slots),
                IS_HELD="yes" if host == held else "",
            )
        for host in HOSTS:
            await servers.wait_for_log(host, HELD_LINE if host == held else "Uvicorn running on")
        config = folder / "haproxy.cfg"
        config.write_text(configure_proxy(system, port, port_by_host))
        await servers.processes.start("haproxy", [HAPROXY, "-db", "-f", str(config)])
        await wait_for_port(port)
        yield Site(f"http://127.0.0.1:{port}", servers)
        for name, process in servers.processes.running.items():
            if process.returncode is not None:
                raise RuntimeError(f"{name} of {system.column!r} ended during the run")
