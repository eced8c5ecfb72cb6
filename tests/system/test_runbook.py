"""Runs the runbook's commands as written, with the tokens and certificates of `init --kubernetes`.

A stand-in for `kubectl exec` runs its command on this machine, with what a node's pod provides.
"""

import re
import ssl
import sys

import pytest

from shard_coordinator import Executor, Operator
from tests.client.callback_log import noop
from tests.metrics.configs import RUNBOOK
from tests.ports import free_ports
from tests.system.doc_scripts import documented_script, run_script
from tests.waiting import until

KUBECTL = """kubectl() {
  [[ "${*:1:6}" == "-n shards exec -i shard-coordinator-0 --" ]]
  local command=("${@:7}")
  env -i PATH="$PATH" SHARD_COORDINATOR__API__ADVERTISED_URL="$URL" \\
    "${command[@]//\\/etc\\/shard-coordinator/cluster}"
}
"""
SETTINGS = """
storage.dir = ""
[node]
name = "n1"
peers = {{ n1 = "127.0.0.1:{raft}" }}
[api]
bind = "127.0.0.1:{api}"
advertised_url = "https://localhost:{api}"
[security]
api_certificate = "cluster/tls/api.pem"
api_key = "cluster/tls/api.key"
api_ca = "cluster/tls/api-ca.pem"
tokens_file = "cluster/tokens.toml"
"""
PLACEHOLDERS = {"KEY": "0", "JOB": "sync", "HOST": "web7", "FIELD=VALUE": "balancer.start_gap=0.15"}
PLACEHOLDERS["--force"] = "--force --yes"  # the pod has no terminal on which to confirm
CHANGES = re.compile(r"(un)?drain (?!list)|uncordon|pause|resume|proceed|transfer-leader|job run")
# Only mentioned, or in need of a mass failure or a second node. Other tests run these.
NOT_RUN = {"executor uncordon", "mass-failure proceed --reason TEXT", "cluster transfer-leader"}


def quoted_commands():
    quoted = (" ".join(text.split()) for text in re.findall(r"`shardctl\s([^`]+)`", RUNBOOK))
    for command in dict.fromkeys(quoted):
        if command not in NOT_RUN:
            yield "shardctl " + " ".join(PLACEHOLDERS.get(word, word) for word in command.split())


@pytest.mark.timeout(400)
async def test_every_command_of_the_runbook_runs_in_a_pod(tmp_path, monkeypatch, processes):
    monkeypatch.chdir(tmp_path)
    init = documented_script("deployment.md", "In Kubernetes", containing="init --kubernetes")
    await run_script(init.splitlines()[0], tmp_path)
    api, raft = free_ports(2)
    (tmp_path / "node.toml").write_text(SETTINGS.format(api=api, raft=raft))
    node = [sys.executable, "-m", "coordinator", "--config", str(tmp_path / "node.toml")]
    await processes.start("n1", node)
    await until(lambda: "node_started" in (tmp_path / "n1.log").read_text())

    url, clients = f"https://localhost:{api}", tmp_path / "cluster/clients"
    tls = ssl.create_default_context(cafile=clients / "api-ca.pem")
    access = {"tls": tls, "token_file": clients / "operator.token"}
    policy = {"lease_ttl_s": 5, "initial_hold_s": 0, "balancer": {"high_mark": 0.75}}
    async with Operator(url, **access) as operator:
        await operator.create_namespace("orders", kind="fixed", shard_count=2, policy=policy)
    options = {"namespace": "orders", "host": "web7", "on_start": noop, "on_stop": noop}
    executor = Executor(url, name="e1", **options, **access)
    executor.job(every=3600, name="sync")(noop)
    async with executor:
        await until(executor.running)
        as_viewer = KUBECTL + documented_script("runbook.md", "In Kubernetes", containing="exec")
        as_operator = as_viewer.replace("viewer.token", "operator.token")
        check = await run_script(f"{as_viewer}shardctl cluster check", tmp_path, URL=url)
        assert check.startswith("OK: ")
        commands = sorted(quoted_commands(), key=lambda command: bool(CHANGES.search(command)))
        assert len(commands) > 25
        for command in commands:
            function = as_operator if CHANGES.search(command) else as_viewer
            await run_script(function + command, tmp_path, URL=url, SHARDCTL_NAMESPACE="orders")
