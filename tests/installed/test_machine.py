"""The systemd unit handles starts, reloads, crashes and invalid settings as documented.

The commands of docs/deployment.md install a node in a Debian container, which the tests share in
file order. `machine.execute` runs a shell command there and returns its output.
"""

import pytest

from tests.installed.debian import (
    BootedDebian,
    needs_root_and_tools,
    time_limit,
    wait_for,
)

pytestmark = [pytest.mark.slow, time_limit, needs_root_and_tools]

SETTINGS = "/etc/shard-coordinator/node.toml"
STATE_DIR = "/var/lib/shard-coordinator"
READINESS_PROBE = "curl --silent --fail --cacert /root/n1/api-ca.pem https://n1.example:7070/readyz"


def test_node_serves_as_a_dedicated_user(machine: BootedDebian) -> None:
    assert machine.unit_property("ActiveState") == "active"
    assert machine.execute(f"until {READINESS_PROBE}; do sleep 0.2; done") == "ok"
    user = "stat --format=%U /proc/$(systemctl show --property=MainPID --value shard-coordinator)"
    assert machine.execute(user) == "shard-coordinator"
    assert machine.execute(f"stat -c '%U %a' {STATE_DIR}") == "shard-coordinator 700"
    wait_for(lambda: "leader n1" in machine.unit_property("StatusText"))


def test_reload_reaches_the_running_process(machine: BootedDebian) -> None:
    pid = machine.unit_property("MainPID")
    machine.execute("systemctl reload shard-coordinator")
    machine.execute("until journalctl -u shard-coordinator | grep -q reload; do sleep 0.2; done")
    assert machine.unit_property("MainPID") == pid


def test_killed_node_is_restarted(machine: BootedDebian) -> None:
    before = int(machine.unit_property("NRestarts"))
    machine.execute("systemctl kill --signal=KILL shard-coordinator")
    machine.wait_for_unit_property("NRestarts", str(before + 1))
    machine.wait_for_unit_property("ActiveState", "active")
    machine.execute(f"until {READINESS_PROBE}; do sleep 0.2; done")


def test_hung_node_is_restarted(machine: BootedDebian) -> None:
    before = int(machine.unit_property("NRestarts"))
    machine.execute("kill -STOP $(systemctl show --property=MainPID --value shard-coordinator)")
    machine.wait_for_unit_property("NRestarts", str(before + 1))
    machine.wait_for_unit_property("ActiveState", "active")
    assert "Watchdog timeout" in machine.execute("journalctl -u shard-coordinator --output=cat")


def test_invalid_settings_fail_with_a_reason_and_no_restart(machine: BootedDebian) -> None:
    machine.execute(f"cp {SETTINGS} /root/ && printf '\\n[nonsense]\\n' >> {SETTINGS}")
    try:
        assert machine.exit_status("systemctl restart shard-coordinator") != 0
        machine.wait_for_unit_property("ActiveState", "failed")
        # The manual restart has reset this count of automatic restarts.
        assert machine.unit_property("NRestarts") == "0"
        assert "nonsense: unknown key" in machine.execute(
            "systemctl status shard-coordinator || true"
        )
    finally:
        machine.execute(f"cp /root/node.toml {SETTINGS} && systemctl start shard-coordinator")


def test_stopping_is_clean(machine: BootedDebian) -> None:
    machine.execute("systemctl stop shard-coordinator")
    assert (machine.unit_property("ActiveState"), machine.unit_property("Result")) == (
        "inactive",
        "success",
    )
    assert "node_stopped" in machine.execute(
        "journalctl -u shard-coordinator --output=cat --lines=5"
    )
