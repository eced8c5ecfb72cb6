"""A cluster that `init` wrote, and web workers, run on machines that have only IPv6.

Each machine is a Linux network namespace without an IPv4 address or a default route, so no packet
and no name lookup leaves it. Its programs see the test's own file as /etc/hosts.
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.command import init
from shard_coordinator.asgi import ShardMiddleware
from tests.rig.processes import Processes
from tests.system.network import Network, needs_network_namespaces
from tests.waiting import until

pytestmark = [needs_network_namespaces, pytest.mark.long, pytest.mark.timeout(240)]

ROOT = Path(__file__).parents[2]
ADDRESSES = {"n1": "fd00:213::1", "n2": "fd00:213::2", "n3": "fd00:213::3"}
NODE = (sys.executable, "-m", "coordinator", "--config", "node.toml")
SHARDCTL = str(Path(sys.executable).with_name("shardctl"))
GET_KEYS = """
import json, sys, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
print(json.dumps([opener.open(f"{sys.argv[1]}/keys/{key}").read().decode() for key in range(8)]))
"""


def create_app():
    """An application that responds with the name of the folder in which its worker runs."""

    async def app(scope, _receive, send):
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": Path.cwd().name.encode()})

    return ShardMiddleware(app, namespace="web", key="/keys/{key}", name=Path.cwd().name)


class Machines:
    """Three machines, each with a folder of its own in `folder / "cluster"`."""

    def __init__(self, folder: Path, processes: Processes, network: Network) -> None:
        self.folder, self._processes, self._network = folder, processes, network
        self.environment = {"PYTHONPATH": str(ROOT)}
        self.set_names({})
        for name, address in ADDRESSES.items():
            script = f"ip -4 addr flush dev eth0 && ip addr add {address}/64 dev eth0 nodad"
            subprocess.run([*network.command_prefix(name), "sh", "-c", script], check=True)

    def set_names(self, addresses: dict[str, list[str]]) -> None:
        lines = [f"{ip} {name}\n" for name, ips in addresses.items() for ip in ips]
        (self.folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))

    def init(self, *hosts: str) -> None:
        out = self.folder / "cluster"
        assert init.main([*hosts, "--out", str(out), "--config-dir", ".", "--data-dir", "j"]) == 0
        self.environment |= {
            "SHARDCTL_ENDPOINTS": ",".join(f"https://{host}:7070" for host in hosts),
            "SHARDCTL_CA_FILE": str(out / "clients/api-ca.pem"),
            "SHARDCTL_TOKEN_FILE": str(out / "clients/operator.token"),
        }

    def _command(self, name: str, argv) -> list[str]:
        script = 'mount --bind "$1/hosts" /etc/hosts && cd "$1/cluster/$2" && shift 2 && exec "$@"'
        variables = [f"{key}={value}" for key, value in self.environment.items()]
        private = ["unshare", "--mount", "sh", "-c", script, "sh", str(self.folder), name]
        return [*self._network.command_prefix(name), *private, "env", *variables, *argv]

    async def start(self, name: str, role: str, *argv: str) -> None:
        await self._processes.start(f"{role}-{name}", self._command(name, argv))

    async def run(self, name: str, *argv: str) -> subprocess.CompletedProcess[str]:
        command = self._command(name, argv)
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)

    async def succeed(self, name: str, *argv: str) -> str:
        """Repeat a command until it succeeds, and return its output."""

        async def attempt():
            result = await self.run(name, *argv)
            await asyncio.sleep(1.0 if result.returncode else 0.0)
            return None if result.returncode else result

        return (await until(attempt, within_s=60)).stdout


@pytest.fixture
async def machines(tmp_path):
    async with Processes(tmp_path) as processes:
        network = Network(processes, list(ADDRESSES))
        try:
            await network.open()
            yield Machines(tmp_path, processes, network)
        finally:
            await network.close()


async def test_nodes_and_web_workers_work_with_ipv6_names_and_addresses(machines: Machines):
    # n1 has only an IPv6 name, n2 a name of both kinds, and n3 no name. None resolves at first.
    machines.init("n1.test", "n2.test", f"[{ADDRESSES['n3']}]")
    checked = await machines.run("n1", *NODE, "--check")
    assert (checked.returncode, checked.stderr.count("does not resolve")) == (0, 2)
    for name in ADDRESSES:
        await machines.start(name, "node", *NODE)
    await machines.succeed("n1", *NODE, "--ping")
    machines.set_names({"n1.test": [ADDRESSES["n1"]], "n2.test": ["192.0.2.2", ADDRESSES["n2"]]})
    checked = await machines.run("n1", *NODE, "--check")
    assert (checked.returncode, checked.stderr) == (0, "")
    await machines.succeed("n3", SHARDCTL, "cluster", "check")

    await machines.succeed("n3", SHARDCTL, "namespace", "create", "web")
    server = (sys.executable, "-m", "uvicorn", "--factory", f"{__name__}:create_app")
    for name in ("n1", "n2"):
        await machines.start(name, "web", *server, "--host", ADDRESSES[name])
    outputs = [
        await machines.succeed("n3", sys.executable, "-c", GET_KEYS, f"http://{host}:8000")
        for host in ("n1.test", "n2.test")
    ]
    # Each key is served by one worker, whichever receives the request, so one of them forwarded it.
    assert outputs[0] == outputs[1]
    assert set(json.loads(outputs[0])) <= {"n1", "n2"}


async def test_check_reports_addresses_with_which_no_cluster_can_form(machines: Machines):
    machines.init("n1.test", "n2.test", "192.0.2.3")
    machines.set_names({"n1.test": ["127.0.1.1", ADDRESSES["n1"]], "n2.test": [ADDRESSES["n2"]]})
    config = machines.folder / "cluster/n1/node.toml"
    written = config.read_text()

    config.write_text(written.replace('"*:', '"0.0.0.0:'))  # as earlier releases wrote it
    checked = await machines.run("n1", *NODE, "--check")
    assert checked.returncode == 2
    for setting, port in (("api.bind", 7070), ("node.raft_bind", 7071)):
        assert f"r: {setting}: 0.0.0.0:{port} accepts only IPv4, but n1.test has" in checked.stderr
    assert "warning: node.peers: this machine has no route to n3 at 192.0.2.3" in checked.stderr

    # The name belongs to another machine, which may be a proxy.
    machines.set_names({"n1.test": [ADDRESSES["n3"]], "n2.test": [ADDRESSES["n2"]]})
    checked = await machines.run("n1", *NODE, "--check")
    assert checked.returncode == 0
    assert "warning: api.bind: 0.0.0.0:7070 accepts only IPv4" in checked.stderr

    machines.set_names({"n1.test": ["127.0.1.1"], "n2.test": [ADDRESSES["n2"]]})
    config.write_text(written.replace("raft_bind", "# raft_bind"))
    checked = await machines.run("n1", *NODE, "--check")
    assert "warning: node.peers: n1.test is a loopback address here" in checked.stderr


def test_a_worker_registers_its_lasting_address_instead_of_a_temporary_one():
    script = f"""
        PATH=$PATH:/usr/sbin:/sbin
        ip link add name eth0 type veth peer name other
        echo 2 > /proc/sys/net/ipv6/conf/eth0/use_tempaddr
        echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad
        ip link set eth0 up && ip link set other up
        ip address add fd00::1/64 dev eth0 mngtmpaddr nodad
        until ip route get fd00::2 | grep src | grep -qv 'src fd00::1 '; do sleep 0.1; done
        {sys.executable} -c 'from shard_coordinator.link.own_ip import local_ip
import asyncio
print(asyncio.run(local_ip(["http://[fd00::2]:7070"])))'
    """
    command = ["unshare", "--net", "sh", "-ec", script]
    assert subprocess.check_output(command, text=True, timeout=60).strip() == "fd00::1"
