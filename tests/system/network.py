"""Runs nodes in separate Linux network namespaces and injects partitions, delay and loss.

The system tests use this to put real processes under real network faults. Here, *namespace* always
means a Linux network namespace, and *root* is that of the test process. netem is the kernel's
facility for delaying and dropping packets.

```
   root ── sc<pid> ──┐ hub: a Linux bridge, or delaying_switch.py for delays without netem
                     ├── eth0 of n1    10.213.x.1
                     ├── eth0 of n2    10.213.x.2
                     └── eth0 of n3    10.213.x.3
```

Each namespace is held by a process that exits with the test process, so the kernel cleans up even
after SIGKILL. Clients in the root namespace reach every node during any partition.
"""

import asyncio
import contextlib
import functools
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses
from tests.waiting import until

TOOLS = {"ip": "iproute2", "iptables": "iptables", "unshare": "util-linux", "nsenter": "util-linux"}
"""Required command -> its Debian package."""
DELAYING_SWITCH = Path(__file__).with_name("delaying_switch.py")
SUBNETS = 200
"""The number of subnets 10.213.x.0/24, of which each concurrent test takes one."""
_ENGINE, _CONTAINER = "10.214.0.1", "10.214.0.2"  # the ends of a container's link to its host


@functools.cache
def unavailable_reason() -> str | None:
    """Try to use a network namespace. Return why that fails, or None if it works."""
    for tool, package in TOOLS.items():
        if _find_tool(tool) is None:
            return f"{tool} is not installed (Debian: {package})"
    # In a temporary namespace, create a pair of interfaces and a firewall rule.
    attempt = (
        f"{_find_tool('ip')} link add name sca type veth peer name scb"
        f" && {_find_tool('iptables')} -I INPUT -s 10.213.0.1 -j DROP"
    )
    result = subprocess.run(
        [_tool_path("unshare"), "--net", "sh", "-c", attempt],
        capture_output=True,
        text=True,
        timeout=10,
        check=False,
    )
    if result.returncode:
        return f"network namespaces are not permitted here: {result.stderr.strip()[:200]}"
    return None


@functools.cache
def has_netem() -> bool:
    """Whether this kernel can delay packets with netem. If not, delaying_switch.py does that."""
    tc = _find_tool("tc")
    attempt = (
        f"{_find_tool('ip')} link add name sca type veth peer name scb"
        f" && {tc} qdisc add dev sca root netem delay 1ms"
    )
    command = [_tool_path("unshare"), "--net", "sh", "-c", attempt]
    return (
        tc is not None and not subprocess.run(command, capture_output=True, check=False).returncode
    )


def _find_tool(tool: str) -> str | None:
    return shutil.which(tool, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def _tool_path(tool: str) -> str:
    executable = _find_tool(tool)
    if executable is None:
        raise FileNotFoundError(tool)
    return executable


needs_network_namespaces = pytest.mark.skipif(
    unavailable_reason() is not None, reason=unavailable_reason() or ""
)


class Network:
    """Named namespaces on one switch. Call `open` before injecting faults and `close` after."""

    def __init__(self, processes: Processes, names: Sequence[str], *, can_delay: bool = False):
        """`can_delay` enables delays. Without netem, that needs the slower user-space switch."""
        self._processes = processes
        self.names = list(names)
        self._uses_delaying_switch = can_delay and not has_netem()
        self._switch_process: asyncio.subprocess.Process | None = None
        self._pids: dict[str, int] = {}
        self._root_interface = f"sc{os.getpid()}"
        self._subnet = 0

    def address(self, name: str) -> str:
        """A node's address."""
        return f"10.213.{self._subnet}.{self.names.index(name) + 1}"

    @property
    def root_address(self) -> str:
        """The address at which the namespaces reach the test process."""
        return f"10.213.{self._subnet}.254"

    async def open(self) -> None:
        """Create the namespaces and connect them to the switch."""
        self._subnet = _free_subnet()
        for name in ("hub", *self.names):
            self._pids[name] = await self._create_namespace(name)
        hub = self._pids["hub"]
        # Connect the root namespace, and then each named one, to the hub with a veth pair.
        _run_in_root("ip", "link", "add", "name", self._root_interface, "type", "veth",
                     "peer", "name", "outside", "netns", str(hub))  # fmt: skip
        _run_in_root("ip", "addr", "add", f"{self.root_address}/24", "dev", self._root_interface)
        _run_in_root("ip", "link", "set", self._root_interface, "up")
        for name in self.names:
            self._run_in("hub", "ip", "link", "add", "name", f"to-{name}", "type", "veth",
                         "peer", "name", "eth0", "netns", str(self._pids[name]))  # fmt: skip
            self._run_in(name, "ip", "link", "set", "lo", "up")
            self._run_in(name, "ip", "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
            self._run_in(name, "ip", "link", "set", "eth0", "up")
        await self._start_switch()

    async def _start_switch(self) -> None:
        ports = ["outside", *(f"to-{name}" for name in self.names)]
        if not self._uses_delaying_switch:
            self._run_in("hub", "ip", "link", "add", "name", "switch", "type", "bridge")
            self._run_in("hub", "ip", "link", "set", "switch", "up")
        for port in ports:
            if not self._uses_delaying_switch:
                self._run_in("hub", "ip", "link", "set", port, "master", "switch")
            self._run_in("hub", "ip", "link", "set", port, "up")
        if self._uses_delaying_switch:
            argv = [*self.command_prefix("hub"), sys.executable, str(DELAYING_SWITCH), *ports]
            self._switch_process = await self._processes.start("switch", argv)

    async def _create_namespace(self, name: str) -> int:
        """Start a sleeping process that keeps a new namespace alive, and return its PID."""
        argv = [_tool_path("unshare"), "--net", _tool_path("sleep"), "infinity"]
        process = await self._processes.start(f"namespace-{name}", argv)
        await until(lambda: _namespace_of(str(process.pid)) != _namespace_of("self"))
        return process.pid

    async def close(self) -> None:
        """Remove the network now, instead of when its last process exits."""
        with contextlib.suppress(RuntimeError):  # it may not have been created
            _run_in_root("ip", "link", "del", self._root_interface)
        for name in [name for name in self._processes.running if name.startswith("namespace-")]:
            await self._processes.kill(name)

    def command_prefix(self, name: str) -> list[str]:
        """Return the prefix that runs a command in a namespace without changing its PID."""
        return [_tool_path("nsenter"), f"--net=/proc/{self._pids[name]}/ns/net"]

    def _run_in(self, name: str, tool: str, *args: str) -> str:
        return _run_argv([*self.command_prefix(name), _tool_path(tool), *args])

    def _iptables(self, name: str, rule: str) -> None:
        self._run_in(name, "iptables", *rule.split())

    def allow_only(self, name: str, sources: Mapping[str, Sequence[str]]) -> None:
        """Accept connections only to these ports ("80", "80-89"), each from its addresses."""
        # This table is separate from that of the faults, so `heal` keeps the rules.
        rule = "-t mangle -A INPUT -i eth0 -p tcp --syn"
        for ports, addresses in sources.items():
            match = f"--dport {ports.replace('-', ':')} -s {','.join(addresses)}"
            self._iptables(name, f"{rule} {match} -j ACCEPT")
        self._iptables(name, f"{rule} -j DROP")

    async def add_container(self, host: str, published: Mapping[int, int]) -> str:
        """Create a namespace behind the host's NAT, as a container engine does. Return its name.

        `published` maps ports of the host to its own. All containers have the same address.
        """
        name = f"{host}-container"
        self._pids[name] = await self._create_namespace(name)
        self._run_in(host, "ip", "link", "add", "name", "engine", "type", "veth",
                     "peer", "name", "eth0", "netns", str(self._pids[name]))  # fmt: skip
        for where, device, address in ((host, "engine", _ENGINE), (name, "eth0", _CONTAINER)):
            self._run_in(where, "ip", "addr", "add", f"{address}/24", "dev", device)
            self._run_in(where, "ip", "link", "set", device, "up")
        self._run_in(name, "ip", "link", "set", "lo", "up")
        self._run_in(name, "ip", "route", "add", "default", "via", _ENGINE)
        self._run_in(host, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        self._iptables(host, f"-t nat -A POSTROUTING -s {_CONTAINER} -j MASQUERADE")
        for outer, inner in published.items():
            match = f"-i eth0 -p tcp --dport {outer}"
            self._iptables(host, f"-t nat -A PREROUTING {match} -j DNAT --to {_CONTAINER}:{inner}")
        return name

    async def remove_container(self, host: str) -> None:
        """Undo `add_container`, if it was called."""
        if self._pids.pop(f"{host}-container", None):
            self._iptables(host, "-t nat -F")
            self._run_in(host, "ip", "link", "del", "engine")
            await self._processes.kill(f"namespace-{host}-container")

    # Faults.

    def partition_one_way(self, source: str, target: str) -> None:
        """Drop packets from `source` to `target`."""
        self._run_in(target, "iptables", "-A", "INPUT", "-s", self.address(source), "-j", "DROP")

    def partition(self, first: str, *others: str) -> None:
        """Drop packets in both directions between `first` and each of the others."""
        for other in others:
            self.partition_one_way(first, other)
            self.partition_one_way(other, first)

    def block_ports(self, source: str, target: str, ports: str) -> None:
        """Drop what `source` sends to these ports ("80", "80-89") of `target`."""
        match = f"-s {self.address(source)} -p tcp --dport {ports.replace('-', ':')}"
        self._iptables(target, f"-A INPUT {match} -j DROP")

    def forget_connections(self, source: str, target: str, port: int) -> int:
        """Drop the packets of the open connections to a port, but not of new ones. Count them."""
        here, there = self.address(source), self.address(target)
        rows = self._run_in(source, "ss", "-Htn", "state", "established", "dst", f"{there}:{port}")
        source_ports = re.findall(rf"{re.escape(here)}:(\d+)", rows)
        for source_port in source_ports:
            self._iptables(target, f"-A INPUT -s {here} -p tcp --sport {source_port} -j DROP")
            self._iptables(source, f"-A INPUT -s {there} -p tcp --dport {source_port} -j DROP")
        return len(source_ports)

    def unplug(self, name: str) -> None:
        """Drop all packets to and from a namespace, so that nothing learns of a crash in it."""
        self._iptables(name, "-A INPUT -j DROP")
        self._iptables(name, "-A OUTPUT -j DROP")

    def heal(self) -> None:
        """Remove all partitions."""
        for name in self.names:
            self._iptables(name, "-F")

    def add_delay_and_loss(self, delay_s: float, jitter_s: float, loss: float) -> None:
        """Drop packets between nodes or delay them by `delay_s` ± `jitter_s`, which can reorder."""
        if self._uses_delaying_switch:
            self._configure_switch(delay_s=delay_s, jitter_s=jitter_s, loss=loss)
            return
        netem = ["netem", "delay", f"{delay_s * 1e3:g}ms", f"{jitter_s * 1e3:g}ms"]
        netem += ["loss", f"{loss * 100:g}%"]
        for name in self.names:
            self._run_in(name, "tc", "qdisc", "replace", "dev", "eth0", "root", *netem)

    def remove_delay_and_loss(self) -> None:
        """Remove delay and loss."""
        if self._uses_delaying_switch:
            self._configure_switch(delay_s=0.0, jitter_s=0.0, loss=0.0)
            return
        for name in self.names:
            self._run_in(name, "tc", "qdisc", "del", "dev", "eth0", "root")

    def _configure_switch(self, **settings: float) -> None:
        if self._switch_process is None or self._switch_process.stdin is None:
            raise RuntimeError("the network was not opened with can_delay")
        self._switch_process.stdin.write(json.dumps(settings).encode() + b"\n")


class NodesInNetwork(NodeProcesses):
    """Three nodes in separate namespaces, without TLS because the network is private."""

    def __init__(
        self,
        folder: Path,
        processes: Processes,
        network: Network,
        names: Sequence[str] | None = None,
    ) -> None:
        """Use the named namespaces for nodes, or all of them by default."""
        names = network.names if names is None else names
        super().__init__(folder, processes, len(names))
        self._network = network
        self.raft_addresses = {name: f"{network.address(name)}:7071" for name in names}
        self.api_urls = {name: f"http://{network.address(name)}:7070" for name in names}

    def write_config(self, name: str) -> Path:
        path = super().write_config(name)
        path.write_text(path.read_text() + "[security]\ninsecure = true\n")
        return path

    async def start(self, name: str, *options: str) -> None:
        argv = [*self._network.command_prefix(name), sys.executable, *self.program]
        argv += ["--config", str(self.write_config(name)), *options]
        # Settings in the user's environment must not override those of the test.
        overrides = [key for key in os.environ if key.startswith("SHARD_COORDINATOR__")]
        await self._processes.start(name, argv, without=overrides)


def _namespace_of(process: str) -> Path:
    return Path(f"/proc/{process}/ns/net").readlink()


def _free_subnet() -> int:
    addresses = _run_in_root("ip", "-4", "addr")
    first = os.getpid() % SUBNETS
    for number in range(SUBNETS):
        subnet = (first + number) % SUBNETS
        if f"10.213.{subnet}." not in addresses:
            return subnet
    raise RuntimeError("every subnet below 10.213 is taken")


def _run_in_root(tool: str, *args: str) -> str:
    return _run_argv([_tool_path(tool), *args])


def _run_argv(argv: Sequence[str]) -> str:
    result = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=10)
    if result.returncode:
        raise RuntimeError(f"{' '.join(argv)}: {result.stderr.strip()}")
    return result.stdout
