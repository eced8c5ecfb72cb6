"""Tests that `Network`, the partition tests' Linux network namespaces, cleans up after itself.

Its only trace outside those namespaces is one interface, named `sc` plus the test's process ID.
That must disappear whether the test fails or is killed.
"""

import os
import signal
import subprocess
import sys
import textwrap
import time

import pytest

from tests.rig.processes import Processes
from tests.system.network import Network, needs_network_namespaces

pytestmark = needs_network_namespaces


def interface_names():
    result = subprocess.run(["ip", "-br", "link"], capture_output=True, text=True, check=True)  # noqa: S607
    return {line.split("@")[0].split()[0] for line in result.stdout.splitlines()}


async def open_and_fail(network, interface):
    """Open and partition a network, then raise as a failing test would."""
    try:
        await network.open()
        assert interface in interface_names()
        network.partition("a", "b")
        raise ZeroDivisionError
    finally:
        await network.close()


async def test_a_test_that_fails_leaves_no_interface(tmp_path):
    interface = f"sc{os.getpid()}"
    async with Processes(tmp_path) as processes:
        network = Network(processes, ("a", "b"))
        with pytest.raises(ZeroDivisionError):
            await open_and_fail(network, interface)
    assert interface not in interface_names()


def test_killed_test_leaves_no_interface(tmp_path):
    script = f"""
        import asyncio
        from pathlib import Path
        from tests.rig.processes import Processes
        from tests.system.network import Network

        async def run():
            async with Processes(Path({str(tmp_path)!r})) as processes:
                await Network(processes, ("a",)).open()
                print("open", flush=True)
                await asyncio.sleep(60)

        asyncio.run(run())
    """
    with subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(script)], stdout=subprocess.PIPE, text=True
    ) as test_process:
        assert test_process.stdout.readline() == "open\n"
        assert f"sc{test_process.pid}" in interface_names()
        test_process.send_signal(signal.SIGKILL)
    end = time.monotonic() + 20.0
    while f"sc{test_process.pid}" in interface_names():
        assert time.monotonic() < end, "the kernel did not remove the interface"
        time.sleep(0.1)
