"""Builds the node's image and runs it under Podman, with the commands of docs/deployment.md."""

import pytest

from tests.installed.debian import needs_root_and_tools, time_limit, wait_for
from tests.system.doc_scripts import documented_script

pytestmark = [pytest.mark.slow, time_limit, needs_root_and_tools]

READINESS_PROBE = "curl --silent --fail --cacert n1/api-ca.pem https://n1.example:7070/readyz"
PING = "shard-coordinator --config /etc/shard-coordinator/node.toml --ping"


@pytest.fixture(scope="module")
def host(engines, installed_node):
    installed_node.execute("cp -r ~/cluster/n1 .")
    engines.execute(documented_script("deployment.md", "In a container", containing="podman"))
    wait_for(lambda: engines.exit_status(READINESS_PROBE) == 0)
    yield engines
    engines.execute("podman rm --force n1")


def test_node_runs_as_an_unprivileged_user(host):
    assert host.execute("ps -o uid= -p $(podman inspect --format '{{.State.Pid}}' n1)") == "10001"


def test_health_check_passes_only_while_the_node_responds(host):
    wait_for(lambda: host.exit_status("podman healthcheck run n1") == 0)
    host.execute("podman kill --signal STOP n1")
    try:
        # On a busy machine, Podman's timeout ends before the check's own, with another status.
        assert host.exit_status("podman healthcheck run n1") != 0
        assert host.exit_status(f"podman exec n1 {PING}") == 1
    finally:
        host.execute("podman kill --signal CONT n1")
    wait_for(lambda: host.exit_status("podman healthcheck run n1") == 0)


def test_stopping_is_clean(host):
    host.execute("podman stop --time 60 n1")
    assert host.execute("podman inspect --format '{{.State.ExitCode}}' n1") == "0"
    assert "node_stopped" in host.execute("podman logs n1 2>&1")
