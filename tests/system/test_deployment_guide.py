"""Runs the commands in docs/deployment.md, docs/backup.md and CHANGELOG.md on real nodes.

`documented_script` returns the first bash block of a page's section that contains a given text. A
*backup* is a file with the state of all namespaces. `shard-coordinator init` writes a cluster's
settings, certificates and tokens.
"""

import asyncio
import grp
import os
import pwd
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import aiohttp
import pytest

from coordinator.provision import authority
from shard_coordinator import Operator
from tests.ports import free_port_pair, free_ports
from tests.rig.processes import Processes
from tests.system.cluster import three_running_nodes
from tests.system.doc_scripts import documented_script, run_script
from tests.system.recorded_fleet import running_fleet
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
ROOT = Path(__file__).parents[2]


async def test_documented_backup_restores_namespaces_drains_and_parked_shards(
    tmp_path: Path,
) -> None:
    async with three_running_nodes(tmp_path) as nodes, Operator(nodes.urls[:1]) as operator:
        for name in ("orders", "mail"):
            await operator.create_namespace(name, kind="fixed", shard_count=3)
        # Drain a host and park a shard. The backup must keep both.
        await operator.drain_host("orders", "h2", reason="kernel")
        await operator.drain_shard("orders", "1", reason="it crashes")

        save = documented_script("backup.md", "Save", containing="backup save")
        delete = "for name in orders mail; do shardctl namespace delete $name --yes; done"
        restore = documented_script("backup.md", "Restore", containing="backup restore")
        for script in (save, delete, restore):
            await run_script(script, tmp_path, SHARDCTL_ENDPOINTS=nodes.urls[0])

        assert [drain.target for drain in await operator.drains("orders")] == ["host/h2"]
        # `parked` holds the reason. Only shard 1 of "orders" was parked.
        orders, mail = await operator.export_shards("orders"), await operator.export_shards("mail")
        assert [shard.parked for shard in orders] == [None, "it crashes", None]
        assert [shard.parked for shard in mail] == [None, None, None]


async def test_documented_restart_loop_stops_no_shard(tmp_path):
    loop = documented_script("deployment.md", "Restart", containing="systemctl restart")
    # This `ssh` writes its command to a file, and returns when the test has deleted the file.
    ssh = 'ssh() { echo "$*" > "$1.ssh"; while [ -e "$1.ssh" ]; do sleep 0.1; done; }\n'
    # Each node's URL is in an environment variable with the node's name.
    script = ssh + loop.replace("https://$node.example:7070", "${!node}")
    script = script.replace("sleep 60", "sleep 1")  # three executors need few handshakes
    async with running_fleet(
        tmp_path, executors=3, shards=30, has_routers=False, has_journal=True
    ) as fleet:
        nodes = fleet.nodes
        await fleet.operator.change_policy(fleet.namespace, {"lease_ttl_s": 20.0})
        executors_and_start_times = fleet.running_shards()
        assert len(executors_and_start_times) == 30

        async def restart_on_request():
            for name in nodes.names:
                request = tmp_path / f"{name}.ssh"
                await until(request.exists, within_s=120.0)
                assert await nodes.terminate(name) == 0
                await nodes.start(name)
                assert request.read_text() == f"{name} systemctl restart shard-coordinator\n"
                request.unlink()

        environ = nodes.api_urls | {"SHARDCTL_ENDPOINTS": ",".join(nodes.urls)}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(restart_on_request())
            await run_script(script, tmp_path, **environ)
        assert fleet.running_shards() == executors_and_start_times


async def test_documented_forced_cluster_keeps_the_survivors_namespaces(tmp_path):
    script = documented_script("deployment.md", "Recover from failures", containing="--force-new")
    # The test itself stops the node and chooses its settings file. The options are the guide's.
    _, _, options = script.partition("--config /etc/shard-coordinator/node.toml")
    async with three_running_nodes(tmp_path, has_journal=True) as nodes:
        await nodes.create_namespace_with_retries("kept")
        await until(nodes.replicas_are_equal, within_s=60.0)
        former_id = await nodes.cluster_id_of("n1")
        await nodes.kill_all()
        # The survivor shows the ID even if it has restarted, and so has no state.
        await nodes.start("n1")
        await until(lambda: nodes.cluster_view("n1"))
        assert await nodes.cluster_id_of("n1") == former_id
        await nodes.terminate("n1")
        await nodes.start("n1", *options.replace("CLUSTER_ID", former_id).split())
        for name in ("n2", "n3"):
            shutil.rmtree(nodes.journal_dir(name))
            await nodes.start(name)
        wait = "until shardctl cluster check --for-restart; do sleep 1; done"
        await run_script(wait, tmp_path, SHARDCTL_ENDPOINTS=",".join(nodes.urls))

        # The guide ends with Ctrl-C, and a start without the option.
        nodes.send_signal("n1", signal.SIGINT)
        await nodes.wait_for_log("n1", "node_stopped")
        await nodes.kill("n1")
        await nodes.start("n1")
        await nodes.wait_until_ready(nodes.names)
        for name in nodes.names:
            assert "kept" in await nodes.namespaces_on(name)
        assert await nodes.cluster_id_of("n1") != former_id


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
async def test_documented_certificates_and_tokens_secure_a_node(tmp_path: Path) -> None:
    raft_port, api_port = free_ports(2)
    # The guide's commands write the folder `cluster`, and a second token to fleet.token.
    await run_script(
        documented_script("deployment.md", "TLS and tokens", containing=" init "), tmp_path
    )
    await run_script(
        documented_script("deployment.md", "TLS and tokens", containing="token new"), tmp_path
    )
    await run_script("shard-coordinator cert renew --name localhost", tmp_path)
    node = tmp_path / "cluster/n1"
    (tmp_path / "node.toml").write_text(
        f"""
        storage.dir = ""
        [node]
        name = "n1"
        peers = {{ n1 = "127.0.0.1:{raft_port}" }}
        [api]
        bind = "127.0.0.1:{api_port}"
        advertised_url = "https://localhost:{api_port}"
        [security]
        api_certificate = "{node}/api.pem"
        api_key = "{node}/api.key"
        api_ca = "{node}/api-ca.pem"
        tokens_file = "{node}/tokens.toml"
        """
    )
    operator_token = (tmp_path / "cluster/clients/operator.token").read_text().strip()
    fleet_token = (tmp_path / "cluster/clients/fleet.token").read_text().strip()
    context = ssl.create_default_context(cafile=node / "api-ca.pem")
    async with Processes(tmp_path) as processes:
        argv = [sys.executable, "-m", "coordinator", "--config", str(tmp_path / "node.toml")]
        await processes.start("n1", argv)
        connector = aiohttp.TCPConnector(ssl=context)
        async with aiohttp.ClientSession(connector=connector) as session:

            async def namespace_list_status(**headers: str) -> int:
                url = f"https://localhost:{api_port}/v1/namespaces"
                try:
                    async with session.get(url, headers=headers) as response:
                        return response.status
                except aiohttp.ClientConnectorCertificateError:
                    raise
                except aiohttp.ClientError:
                    return 0  # the node is not listening yet

            async def is_up() -> bool:
                return await namespace_list_status(Authorization=f"Bearer {operator_token}") == 200

            await until(is_up)
            assert await namespace_list_status() == 401
            # The guide's second token is valid, but its role may not list namespaces.
            assert await namespace_list_status(Authorization=f"Bearer {fleet_token}") == 403


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl command")
async def test_a_ca_without_key_usage_is_repaired_and_its_certificates_stay_valid(tmp_path):
    """Strict TLS clients reject a CA without that extension. The changelog has the repair."""
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout api-ca.key"
    await run_script(
        f"openssl req -x509 {key} -subj '/CN=coordinator api' -out api-ca.pem", tmp_path
    )
    authority.issue(tmp_path / "api-ca.pem", tmp_path / "api.pem", ["a"], authority.SERVER, days=1)
    verify = "openssl verify -x509_strict -CAfile api-ca.pem api.pem"
    assert "key usage" in await run_script(f"! {verify} 2>&1", tmp_path)
    repair = documented_script(
        "../CHANGELOG.md", "What an upgrade does not repair", containing="-new -key api-ca.key"
    )
    await run_script(repair, tmp_path)
    assert await run_script(verify, tmp_path) == "api.pem: OK\n"


def write_launcher(path):
    """Write a launcher for the user `nobody`, who may have no access to this interpreter."""
    packages = f"{ROOT}:{ROOT / 'client'}:{sysconfig.get_path('purelib')}"
    for python in (sys.executable, f"/usr/bin/python{sysconfig.get_python_version()}"):
        command = ["env", f"PYTHONPATH={packages}", python, "-P", "-m", "coordinator"]
        probe = ["runuser", "-u", "nobody", "--", *command, "--version"]
        if subprocess.run(probe, capture_output=True, check=False).returncode == 0:
            path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            path.chmod(0o755)
            return
    pytest.skip("the user nobody cannot run this checkout")


def relocate(script, root):
    """Rewrite the guide's commands for a temporary root folder and the user `nobody`."""
    group = grp.getgrgid(pwd.getpwnam("nobody").pw_gid).gr_name
    return (
        re.sub(r" (/etc|/usr/lib)/", rf" {root}\1/", script)
        .replace(" && systemd-sysusers", "")
        .replace("/opt/shard-coordinator/bin", root)
        .replace("-g shard-coordinator", f"-g {group}")
        .replace("runuser -u shard-coordinator", "runuser -u nobody")
    )


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs a command as another user")
async def test_documented_install_on_a_machine_starts_a_node_from_the_files_that_init_wrote():
    """The steps run in a temporary root as `nobody`. tests/installed covers pip and systemd."""
    unit = (ROOT / "configs/systemd/shard-coordinator.service").read_text()
    steps = documented_script(
        "deployment.md", "On machines", containing="systemctl enable"
    ).splitlines()
    # Leave out the systemctl and pip steps, and start the node with the unit's own command.
    assert steps[-1].startswith("systemctl daemon-reload")
    install = "\n".join(line for line in steps[:-1] if "venv" not in line and "pip" not in line)
    start = "runuser -u shard-coordinator -- " + re.search(r"ExecStart=(.*)", unit)[1]
    with tempfile.TemporaryDirectory() as root:
        write_launcher(Path(root, "shard-coordinator"))

        port = free_port_pair()  # `init` uses the port after the API's for Raft
        # Create what a real machine would have, and write the cluster's files to `root/cluster`.
        prepare = f"""chmod 755 . && mkdir -p etc/systemd/system && install -d -o nobody state
            shard-coordinator init localhost:{port} --config-dir {root}/etc/shard-coordinator \
                --data-dir {root}/state/journal"""
        await run_script(prepare, Path(root))
        # The guide's steps run in a checkout, and expect the node's files in `~/n1`.
        await run_script(relocate(install, root), ROOT, HOME=f"{root}/cluster")
        tls = ssl.create_default_context(cafile=f"{root}/cluster/clients/api-ca.pem")
        access = {"tls": tls, "token_file": f"{root}/cluster/clients/operator.token"}
        async with Processes() as processes:
            program, *arguments = relocate(start, root).split()
            await processes.start("n1", [shutil.which(program), *arguments])
            try:
                async with Operator(
                    [f"https://localhost:{port}"], timeout_s=60, **access
                ) as client:
                    assert (await client.create_namespace("jobs")).namespace == "jobs"
            finally:
                await processes.terminate("n1")  # runuser passes on SIGTERM, but not SIGKILL
