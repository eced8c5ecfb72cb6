"""The deployment of docs/web/web-deployment.md, with a network namespace for each machine.

It runs the page's commands and the files of configs/web, behind a firewall that allows only the
page's ports. Each machine has its own hostname, and a folder in place of `/`. This module does the
work of ssh, systemd and the container engine.
"""

import argparse
import asyncio
import contextlib
import os
import re
import secrets
import shlex
import signal
import ssl
import sys
from collections import Counter
from pathlib import Path
from typing import Literal, NamedTuple

import aiohttp
import psycopg
import pytest
import yaml

from shard_coordinator import Operator, errors
from tests.client.fencing.servers import find_program, postgresql
from tests.dns import StubDns
from tests.ports import free_port
from tests.rig.web_servers import Servers, run_servers
from tests.system.doc_scripts import DOCS, documented_script
from tests.system.network import Network
from tests.waiting import until

PAGE = "web/web-deployment.md"
FILES = DOCS.parent / "configs/web"
NAMESPACE = "counts"
NODES = ("n1", "n2", "n3")
HOSTS = ("web1", "web2", "web3")
WAIT_S = 90
BIN = Path(sys.executable).parent
BLOCKING_ROUTE = """
import asyncio, time

async def block(request):
    time.sleep(float(request.query_params["seconds"]))
    return JSONResponse({})

async def slow(request):
    await asyncio.sleep(float(request.query_params["seconds"]))
    return JSONResponse({})

app.app.add_route("/count/{name}/block", block, methods=["POST"])
app.app.add_route("/count/{name}/slow", slow, methods=["POST"])
"""
"""Added to the application, to make a worker's event loop busy or a request slow."""


class Server(NamedTuple):
    """How a host runs the service."""

    kind: Literal["service", "container", "pod"] = "service"
    workers: int = 2
    options: str = ""
    """More options for a service's uvicorn, or those that publish a container's private ports."""
    release: str = "first"
    """A pod's template hash. The release "broken" names a database that does not exist."""


def page_script(section, containing=""):
    return documented_script(PAGE, section, containing=containing)


def pod_spec():
    deployment, *_ = yaml.safe_load_all((FILES / "kubernetes.yaml").read_text())
    return deployment["spec"]["template"]["spec"]


def image_command(instruction):
    """Return the words of the image's ENTRYPOINT or CMD."""
    text = (FILES / "Containerfile").read_text()
    return yaml.safe_load(re.search(rf"^{instruction} (.*)", text, re.MULTILINE)[1])


def read_variables(path):
    return dict(re.findall(r"^(\w+)=(.*)", path.read_text(), re.MULTILINE))


class Site:
    """Three nodes, three web hosts, HAProxy and PostgreSQL."""

    operator: Operator
    tls: ssl.SSLContext  # trusts HAProxy

    def __init__(self, servers: Servers, network: Network, database, http: aiohttp.ClientSession):
        self.servers, self.network, self.http = servers, network, http
        self.folder = servers.folder
        self.addresses = {f"{name}.example": network.address(name) for name in network.names}
        self.running: dict[str, Server] = {}
        self._database_url = "postgresql://{user}:{password}@{host}:{port}/fence".format(**database)
        self._exports = ""

    # Installation.

    async def install(self):
        """Follow the page until the nodes run, and the web hosts have their files."""
        names = "".join(f"{address} {name}\n" for name, address in self.addresses.items())
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        self._close_other_ports()
        await self.run(page_script("Prepare the cluster", " init "))
        for node in NODES:
            config = self.folder / f"cluster/{node}/node.toml"
            text = config.read_text().replace("/etc/shard-coordinator", str(config.parent))
            config.write_text(text.replace("/var/lib/shard-coordinator", str(config.parent)))
            await self.start_node(node)
        for host in HOSTS:
            await self._install_host(host)
        await self._start_haproxy()

    async def create_namespace(self):
        await self.wait_for_leader()
        script = page_script("Prepare the cluster", "namespace create")
        await self.run(script)
        self._exports = "".join(re.findall(r"export .*\n", script))

    def _close_other_ports(self):
        machines = {"haproxy": ["lb"], "web hosts": HOSTS, "nodes": NODES}
        addresses = {
            group: [self.network.address(name) for name in names]
            for group, names in machines.items()
        } | dict.fromkeys(("clients", "operators", "prometheus"), (self.network.root_address,))
        row = r"^\| ([\d-]+) \| ([\w ]+) \| ([\w ,]+) \|"
        rows = re.findall(row, (DOCS / PAGE).read_text().lower(), re.MULTILINE)
        for group, names in machines.items():
            sources = {
                ports: [address for source in callers.split(", ") for address in addresses[source]]
                for ports, on, callers in rows
                if on == group
            }
            for name in names:
                self.network.allow_only(name, sources)

    def _relocated(self, machine, text):
        folders = r"/(opt/counts|etc/counts|etc/systemd|etc/haproxy)"
        return re.sub(folders, rf"{self.folder / machine}\g<0>", text)

    async def _install_host(self, host):
        steps = re.findall(r"^install .*\n", page_script("Start the web hosts"), re.MULTILINE)
        script = self._relocated(host, "".join(steps).replace(" -g counts", ""))
        await self.run(f"HOME=$PWD; cd $CHECKOUT\n{script}")
        settings = self.folder / host / "etc/counts/counts.env"
        text = self._relocated(host, settings.read_text())
        text = text.replace("192.0.2.10", self.network.address("lb"))
        settings.write_text(re.sub("postgresql://.*", self._database_url, text))
        with (self.folder / host / "opt/counts/app.py").open("a") as app:
            app.write(BLOCKING_ROUTE)

    async def _start_haproxy(self):
        folder = self.folder / "lb/etc/haproxy"
        folder.mkdir(parents=True)
        await self.run(
            f"cd {folder}; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
            " -subj /CN=lb -addext subjectAltName=DNS:lb.example -keyout proxy.pem.key"
            " -out proxy.pem -addext keyUsage=keyCertSign,digitalSignature"
        )
        self.tls = ssl.create_default_context(cafile=folder / "proxy.pem")
        # Debian's own file has such a socket.
        text = f"global\n stats socket {self.folder}/admin.sock level admin\n maxconn 2000\n"
        text += self._relocated("lb", (FILES / "haproxy.cfg").read_text())
        (folder / "haproxy.cfg").write_text(text)
        haproxy = find_program("haproxy", "haproxy")
        await self._start("lb", "lb", [haproxy, "-db", "-f", str(folder / "haproxy.cfg")])

    # Processes.

    def _as_machine(self, hostname):
        """Return the prefix that gives a command its own hostname and /etc/hosts."""
        setup = f'mount --bind {self.folder}/hosts /etc/hosts && hostname {hostname} && exec "$@"'
        return [find_program("unshare", "util-linux"), "--mount", "--uts", "sh", "-c", setup, "sh"]

    async def _start(self, name, namespace, argv, *, hostname=None):
        prefix = [*self.network.command_prefix(namespace), *self._as_machine(hostname or name)]
        inherited = [variable for variable in os.environ if variable.startswith("SHARD")]
        await self.servers.processes.start(name, [*prefix, *argv], without=inherited)

    async def start_node(self, node):
        config = self.folder / f"cluster/{node}/node.toml"
        await self._start(node, node, [str(BIN / "shard-coordinator"), "--config", str(config)])

    async def start_prometheus(self):
        """Run it on the operator's machine, and return its URL."""
        await self.run(page_script("Monitor"))
        address, folder = f"127.0.0.1:{free_port()}", self.folder / "monitoring"
        options = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
        argv = [find_program("prometheus", "prometheus"), f"--web.listen-address={address}"]
        await self.servers.processes.start(
            "prometheus", [*self._as_machine("operator"), *argv, *options]
        )
        return f"http://{address}"

    async def _start_uvicorn(self, host, argv, variables, *, namespace=None, hostname=None):
        variables = variables | {"TMPDIR": self.folder / host}
        assignments = [f"{variable}={value}" for variable, value in variables.items()]
        env = ["env", "-C", str(self.folder / host / "opt/counts"), *assignments]
        command = [*env, str(BIN / Path(argv[0]).name), *argv[1:]]
        await self._start(host, namespace or host, command, hostname=hostname)

    async def start_host(self, host, server: Server):
        """Like `systemctl start`, this does not wait for the workers."""
        self.running[host] = server
        if server.kind == "container":
            await self._start_container(host, server.options)
        elif server.kind == "pod":
            await self._start_pod(host, server.release)
        else:
            unit = read_variables(self.folder / host / "etc/systemd/system/counts.service")
            variables = read_variables(Path(self._relocated(host, unit["EnvironmentFile"])))
            variables["WEB_CONCURRENCY"] = server.workers
            argv = f"{unit['ExecStart']} {server.options}".split()
            await self._start_uvicorn(host, argv, variables)

    async def _start_container(self, host, private_ports):
        command = "podman run" + page_script("In containers").partition("podman run")[2]
        if private_ports:
            command = re.sub(r"-p 7100\S+", private_ports, command)
        words = await self.run(f'podman() {{ echo "$@"; }}\n{command}', hostname=host)
        parser = argparse.ArgumentParser()
        for option in ("-p", "-e", "--env-file", "--hostname"):
            parser.add_argument(option, action="append")
        options, _ = parser.parse_known_args(shlex.split(words))
        published = {}
        for pair in options.p:
            outer, inner = ([int(port) for port in part.split("-")] for part in pair.split(":"))
            published |= {
                port: port - outer[0] + inner[0] for port in range(outer[0], outer[-1] + 1)
            }
        variables = read_variables(Path(self._relocated(host, options.env_file[0])))
        variables |= dict(assignment.split("=") for assignment in options.e)
        namespace = await self.network.add_container(host, published)
        argv = image_command("ENTRYPOINT") + image_command("CMD")
        (hostname,) = options.hostname
        await self._start_uvicorn(host, argv, variables, namespace=namespace, hostname=hostname)

    async def _start_pod(self, host, release):
        """Run the Deployment's container under a new name. It uses the host's network."""
        (container,) = pod_spec()["containers"]
        variables = read_variables(self.folder / host / "etc/counts/counts.env")
        fields = {"spec.nodeName": host, "metadata.labels['pod-template-hash']": release}
        for variable in container["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[variable["name"]] = self._relocated(host, value)
        if release == "broken":
            variables["DATABASE_URL"] += "_missing"
        argv = [*image_command("ENTRYPOINT"), *container["args"]]
        await self._start_uvicorn(host, argv, variables, hostname=f"counts-{secrets.token_hex(3)}")

    async def stop_host(self, host):
        await self.servers.stop(host)
        await self.network.remove_container(host)
        del self.running[host]

    async def lose_host(self, host):
        self.network.unplug(host)
        os.killpg(self.servers.processes.running[host].pid, signal.SIGKILL)  # with its workers
        await self.servers.processes.kill(host)
        del self.running[host]

    # The operator's machine.

    async def run(self, script, *, hostname="operator"):
        """Run a bash script with the page's variables, and return its output."""
        # `ssh` passes its arguments to this process, and waits for a line.
        prelude = 'ssh() { echo "ssh $*"; read -r; }\n' + self._exports
        inherited = {name: text for name, text in os.environ.items() if "SHARD" not in name}
        variables = {
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "CURL_CA_BUNDLE": f"{self.folder}/lb/etc/haproxy/proxy.pem",
            "CHECKOUT": str(DOCS.parent),
            "no_proxy": "*",
        }
        process = await asyncio.create_subprocess_exec(
            *(*self._as_machine(hostname), "bash", "-euo", "pipefail", "-c", prelude + script),
            cwd=self.folder,
            env=inherited | variables,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output = ""
        try:
            async for line in process.stdout:
                output += line.decode()
                if call := re.search(r"ssh (\w+)\.example (.*)", line.decode()):
                    await self._run_remotely(*call.groups())
                    process.stdin.write(b"\n")
            await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate(b"")
        assert process.returncode == 0, output
        return output

    async def _run_remotely(self, machine, command):
        if waits_for := re.fullmatch(r"timeout .* grep -qx (\S+); .*", command):

            async def is_idle():
                rows = (
                    row.split(",") for row in (await self.tell_haproxy("show stat")).splitlines()
                )
                return waits_for[1] in [",".join(row[:2] + row[4:5]) for row in rows]

            await eventually(is_idle)
        elif machine == "lb":
            pattern = r"echo (.*) \| socat - /run/haproxy/admin.sock"
            assert not await self.tell_haproxy(re.fullmatch(pattern, command)[1])
        else:
            assert command == "systemctl restart counts"
            server = self.running[machine]
            await self.stop_host(machine)
            await self.start_host(machine, server)

    async def tell_haproxy(self, command):
        reader, writer = await asyncio.open_unix_connection(self.folder / "admin.sock")
        with contextlib.closing(writer):
            writer.write(f"{command}\n".encode())
            return (await reader.read()).decode().strip()

    # Observations.

    async def balanced_hosts(self):
        """Return the hosts to which HAProxy sends requests."""
        rows = [line.split(",") for line in (await self.tell_haproxy("show stat")).splitlines()]
        status = rows[0].index("status")
        servers = [row for row in rows if row[0] == "counts_hosts" and row[1] in HOSTS]
        return {row[1] for row in servers if row[status].startswith("UP")}

    async def wait_for_leader(self):
        async def has_leader():
            with contextlib.suppress(errors.Unavailable):
                return (await self.operator.cluster()).leader

        await eventually(has_leader)

    async def saved_counts(self):
        async with await psycopg.AsyncConnection.connect(self._database_url) as database:
            rows = await database.execute("SELECT state_key, value::json FROM shard_state")
            return {key: value["count"] async for key, value in rows}

    async def is_ready(self, host):
        with contextlib.suppress(aiohttp.ClientError):
            url, headers = f"http://{host}.example:8000/ready", {"Connection": "close"}
            async with self.http.get(url, headers=headers) as response:
                return response.status == 200
        return False

    async def repair(self):
        """Remove the network's faults, and start the missing nodes."""
        self.network.heal()
        for node in NODES:
            if node not in self.servers.processes.running:
                await self.start_node(node)
        await self.wait_for_leader()

    async def arrange(self, **servers: Server):
        """Undo what a test did, and run these servers, by default the page's on every host."""
        servers = servers or dict.fromkeys(HOSTS, Server())
        await self.repair()
        defaults = {"on_lease_loss": "stop", "balancer": {"mode": "on"}}
        await self.operator.change_policy(NAMESPACE, defaults)
        outdated = [host for host, server in self.running.items() if servers.get(host) != server]
        await asyncio.gather(*map(self.stop_host, outdated))
        for host in servers.keys() - self.running.keys():
            await self.start_host(host, servers[host])
        await self.wait_until_complete()

    async def wait_until_complete(self):
        """Wait until the running workers, and no others, are active and get requests."""
        workers = {host: server.workers for host, server in self.running.items()}

        async def is_complete():
            executors = await self.operator.executors(NAMESPACE)
            is_active = all(one.status == "active" and not one.silent for one in executors)
            has_all = Counter(one.host for one in executors) == workers
            return is_active and has_all and await self.balanced_hosts() == workers.keys()

        await eventually(is_complete)


async def eventually(condition, within_s=WAIT_S):
    """Like `until`, for a condition that costs a request."""

    async def check():
        return await condition() or await asyncio.sleep(0.4)

    return await until(check, within_s)


@contextlib.asynccontextmanager
async def running_site(folder):
    async with contextlib.AsyncExitStack() as stack:
        servers = await stack.enter_async_context(run_servers(folder))
        network = Network(servers.processes, (*NODES, *HOSTS, "lb"))
        stack.push_async_callback(network.close)
        await network.open()
        database = stack.enter_context(postgresql(network.root_address))
        connector = aiohttp.TCPConnector(limit=0)
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        site = Site(servers, network, database, http)
        StubDns(stack.enter_context(pytest.MonkeyPatch.context())).records = site.addresses
        await site.install()
        operator = Operator(
            [f"https://{node}.example:7070" for node in NODES],
            tls=ssl.create_default_context(cafile=folder / "cluster/clients/api-ca.pem"),
            token_file=folder / "cluster/clients/operator.token",
            timeout_s=30,
        )
        site.operator = await stack.enter_async_context(operator)
        await site.create_namespace()
        yield site
