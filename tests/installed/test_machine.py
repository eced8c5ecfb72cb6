"""The systemd unit handles starts, reloads, crashes and invalid settings as documented.

The commands of docs/deployment.md install a node in a Debian container, which the tests share in
file order. `machine.execute` runs a shell command there, `machine.unit` reads a property of the
unit, and `machine.until` waits for one. The `needed` mark skips the tests without root or the
tools.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.installed.debian import INSTALL_WITHIN_S, Machine, booted, needed, run, steps

pytestmark = [pytest.mark.slow, pytest.mark.timeout(INSTALL_WITHIN_S), needed]

SETTINGS = "/etc/shard-coordinator/node.toml"
FOLDER = "/var/lib/shard-coordinator"
READY = "curl --silent --fail --cacert /root/n1/api-ca.pem https://localhost:7070/readyz"


@pytest.fixture(scope="module")
def machine(debian: Path) -> Iterator[Machine]:
    """Install with the guide's commands, deferring those that need systemd until after boot."""
    install, separator, start = steps("On machines").partition("systemctl daemon-reload")
    assert separator
    # In the guide, the operator runs `shard-coordinator init` elsewhere and copies its files here.
    # The test runs it in the container, just before those files are installed.
    before, separator, after = install.partition("install -D -g")
    assert separator
    init = "/opt/shard-coordinator/bin/shard-coordinator init localhost --out ~/cluster"
    install = f"{before}{init}\ncp -r ~/cluster/n1 ~\n{separator}{after}"
    script = debian / "install.sh"
    script.write_text(
        f"set -e\nexport HOME=/root PIP_CERT=/etc/ssl/certs/ca-certificates.crt\ncd /src\n{install}"
    )
    run("chroot", debian, "bash", "/install.sh")
    with booted(debian) as machine:
        machine.execute(f"systemctl daemon-reload{start}")
        yield machine


def test_node_serves_as_a_dedicated_user(machine: Machine) -> None:
    assert machine.unit("ActiveState") == "active"
    assert machine.execute(f"until {READY}; do sleep 0.2; done") == "ok"
    user = "stat --format=%U /proc/$(systemctl show --property=MainPID --value shard-coordinator)"
    assert machine.execute(user) == "shard-coordinator"
    assert machine.execute(f"stat -c '%U %a' {FOLDER}") == "shard-coordinator 700"
    assert "leader n1" in machine.unit("StatusText")


def test_reload_reaches_the_running_process(machine: Machine) -> None:
    pid = machine.unit("MainPID")
    machine.execute("systemctl reload shard-coordinator")
    machine.execute("until journalctl -u shard-coordinator | grep -q reload; do sleep 0.2; done")
    assert machine.unit("MainPID") == pid


def test_killed_node_is_restarted(machine: Machine) -> None:
    before = int(machine.unit("NRestarts"))
    machine.execute("systemctl kill --signal=KILL shard-coordinator")
    machine.until("NRestarts", str(before + 1))
    machine.until("ActiveState", "active")
    machine.execute(f"until {READY}; do sleep 0.2; done")


def test_hung_node_is_restarted(machine: Machine) -> None:
    before = int(machine.unit("NRestarts"))
    machine.execute("kill -STOP $(systemctl show --property=MainPID --value shard-coordinator)")
    machine.until("NRestarts", str(before + 1))
    machine.until("ActiveState", "active")
    assert "Watchdog timeout" in machine.execute("journalctl -u shard-coordinator --output=cat")


def test_invalid_settings_fail_with_a_reason_and_no_restart(machine: Machine) -> None:
    machine.execute(f"cp {SETTINGS} /root/ && printf '\\n[nonsense]\\n' >> {SETTINGS}")
    try:
        assert machine.status("systemctl restart shard-coordinator") != 0
        machine.until("ActiveState", "failed")
        assert machine.unit("NRestarts") == "0"
        assert "nonsense: unknown key" in machine.execute(
            "systemctl status shard-coordinator || true"
        )
    finally:
        machine.execute(f"cp /root/node.toml {SETTINGS} && systemctl start shard-coordinator")


def test_stopping_is_clean(machine: Machine) -> None:
    machine.execute("systemctl stop shard-coordinator")
    assert (machine.unit("ActiveState"), machine.unit("Result")) == ("inactive", "success")
    assert "node_stopped" in machine.execute(
        "journalctl -u shard-coordinator --output=cat --lines=5"
    )
