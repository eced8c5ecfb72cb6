"""A chosen port must stay free until its server has started."""

import socket
import subprocess
import sys

from coordinator.demo.ports import BLOCK_SIZE, free_port, free_ports

LINUX_EPHEMERAL_PORTS = range(32_768, 61_000)


def test_no_outgoing_connection_can_take_a_chosen_port():
    assert set(free_ports(BLOCK_SIZE)).isdisjoint(LINUX_EPHEMERAL_PORTS)


def test_another_process_chooses_other_ports():
    own_ports = set(free_ports(BLOCK_SIZE))
    program = "from coordinator.demo.ports import free_port; print(free_port())"
    printed = subprocess.check_output([sys.executable, "-c", program], timeout=60)
    assert int(printed) not in own_ports


def test_a_port_in_use_is_skipped():
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        assert port not in free_ports(BLOCK_SIZE)
