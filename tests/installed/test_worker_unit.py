"""Runs two workers from configs/worker/tenants@.service under systemd, with TLS and a token.

The tests share them, in file order.
"""

import pytest

from tests.installed.debian import needs_root_and_tools, time_limit, wait_for
from tests.installed.workers import lengthen_lease, wait_until_shared
from tests.system.doc_scripts import documented_script

pytestmark = [pytest.mark.slow, time_limit, needs_root_and_tools]

FIRST, SECOND = "127.0.0.1:8081", "127.0.0.1:8082"
SHARDCTL = (
    "/opt/shard-coordinator/bin/shardctl --endpoints https://n1.example:7070"
    " --ca-file ~/cluster/clients/api-ca.pem --token-file ~/cluster/clients/operator.token"
)
# The guide gives the first and the last steps in words.
PREPARE = f"""
{SHARDCTL} namespace create tenants
{documented_script("workers/worker-deployment.md", "Run the workers", containing="venv")}
install -D -g tenants -m 0640 -t /etc/tenants configs/worker/tenants.env \\
    ~/cluster/clients/worker.token ~/cluster/clients/api-ca.pem
sed -i 's/,https.*//' /etc/tenants/tenants.env
"""
# SIGUSR1 makes a worker run a child process, as a job might.
ADD_CHILD = """
sed -i '/asyncio.run(main())/i\\
    import signal, subprocess\\
    signal.signal(signal.SIGUSR1, lambda *_: log.info("%s", subprocess.run(["true"])))
' /opt/tenants/worker.py
"""


@pytest.fixture(scope="module")
def host(machine):
    machine.execute(PREPARE + ADD_CHILD)
    machine.execute(
        documented_script("workers/worker-deployment.md", "Run the workers", containing="systemctl")
    )
    yield machine
    machine.execute("systemctl stop 'tenants@*'")


def log_of(host, port):
    return host.execute(f"journalctl --output=cat --unit tenants@{port}")


def test_the_workers_share_the_tenants_and_run_their_jobs(host):
    wait_until_shared(host, FIRST, SECOND)
    wait_for(lambda: all("synced tenant-" in log_of(host, port) for port in (8081, 8082)))


def test_a_stopped_worker_hands_its_tenants_over(host):
    lengthen_lease(lambda arguments: host.execute(f"{SHARDCTL} {arguments}"))
    host.execute("systemctl stop tenants@8082")
    assert host.execute("systemctl show --value --property=Result tenants@8082") == "success"
    wait_until_shared(host, FIRST)


def test_a_crash_after_a_finished_child_process_does_not_wait_for_the_lease(host):
    # One script, because the worker would take a new shell for a descendant of its child.
    host.execute(
        """
        sleep 0.1
        systemctl kill --signal=USR1 --kill-whom=main tenants@8081
        until journalctl --unit tenants@8081 | grep -q CompletedProcess; do sleep 0.2; done
        until find /var/cache/tenants -name '*8081.lock' -size +0 | grep -q .; do sleep 0.2; done
        systemctl kill --signal=KILL tenants@8081
        """,
        within_s=60,
    )
    wait_for(lambda: host.execute("systemctl show --value -p NRestarts tenants@8081") == "1")
    wait_until_shared(host, FIRST)
