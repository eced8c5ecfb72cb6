"""Tests a real node process: its systemd notifications, its signals and its log output.

A datagram socket stands in for systemd. SIGHUP reloads the settings file, and SIGTERM stops the
node.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest

from coordinator.config.settings import parse_settings
from coordinator.process import changed_sections
from shard_coordinator import Operator
from tests.ports import free_ports
from tests.rig.processes import DIE_WITH_PARENT_SCRIPT
from tests.waiting import until

pytestmark = pytest.mark.long

SETTINGS = """
storage.dir = ""
[node]
name = "n1"
peers = {{ n1 = "127.0.0.1:{raft}" }}
[api]
bind = "127.0.0.1:{api}"
[log]
level = "{level}"
"""
WATCHDOG_S = 0.6


@dataclass
class NodeProcess:
    """A node process and the socket that receives its notifications."""

    process: asyncio.subprocess.Process
    config: Path
    raft_port: int
    api_port: int
    notify_socket: socket.socket
    messages: list[str] = field(default_factory=list)
    log: bytearray = field(default_factory=bytearray)

    def write_settings(self, level: str, extra: str = "") -> None:
        text = SETTINGS.format(raft=self.raft_port, api=self.api_port, level=level)
        self.config.write_text(text + extra)

    def has_notified(self, prefix: str) -> bool:
        """Read pending notifications, and return whether any so far starts with `prefix`."""
        while True:
            try:
                self.messages.append(self.notify_socket.recv(4096).decode())
            except BlockingIOError:
                return any(message.startswith(prefix) for message in self.messages)

    def has_logged(self, text: str) -> bool:
        return text.encode() in self.log


@asynccontextmanager
async def running_node(
    tmp_path: Path, *options: str, log_format: str = "text", extra: str = "", **environ: str
) -> AsyncIterator[NodeProcess]:
    """Run a node process with a socket for its systemd notifications."""
    raft, api = free_ports(2)
    config = tmp_path / "n1.toml"
    text = SETTINGS.format(raft=raft, api=api, level="info") + f'format = "{log_format}"\n'
    config.write_text(text + extra)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
        notify_socket.setblocking(False)
        notify_socket.bind(str(tmp_path / "notify"))
        process = await asyncio.create_subprocess_exec(
            # This wrapper script makes the node exit if this test process dies.
            *(sys.executable, "-S", str(DIE_WITH_PARENT_SCRIPT), str(os.getpid())),
            *(sys.executable, "-m", "coordinator", "--config", str(config), *options),
            env={
                "NOTIFY_SOCKET": str(tmp_path / "notify"),
                "WATCHDOG_USEC": str(round(WATCHDOG_S * 1e6)),
                "PYTHONPATH": ":".join(path for path in sys.path if path),
                **environ,
            },
            stderr=asyncio.subprocess.PIPE,
        )
        node = NodeProcess(process, config, raft, api, notify_socket)
        reading = asyncio.ensure_future(_collect_log(node))
        try:
            await until(lambda: node.has_notified("READY=1"))
            yield node
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
            await reading


async def _collect_log(node: NodeProcess) -> None:
    assert node.process.stderr is not None
    while line := await node.process.stderr.readline():
        node.log += line


async def test_a_node_notifies_ready_watchdog_reloading_and_stopping(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"http://127.0.0.1:{node.api_port}/livez") as response,
        ):
            assert response.status == 200, "a ready node responds"
        await until(lambda: node.has_notified("WATCHDOG=1"))
        # The status line has the node's name, its role and the name of the leader.
        await until(lambda: node.has_notified("STATUS=n1: leader, leader n1, term"))
        node.messages.clear()
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.has_notified("RELOADING=1") and node.has_notified("READY=1"))
        node.process.send_signal(signal.SIGTERM)
        await until(lambda: node.has_notified("STOPPING=1"))
        assert await node.process.wait() == 0


async def test_a_reload_applies_the_log_level_and_refuses_an_invalid_file(
    tmp_path: Path,
) -> None:
    async with running_node(tmp_path) as node:
        assert not node.has_logged("DEBUG")
        # The log level changes at once. Limits change only with a restart.
        node.write_settings(level="debug", extra="[limits]\nconnections = 7\n")
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.has_logged("reloaded log_level=debug"))
        await until(lambda: node.has_logged("reload_needs_restart sections=limits"))
        node.write_settings(level="loud")  # not a log level
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.has_logged("reload_refused fault="))
        assert node.has_logged("log.level")  # the error names the invalid setting
        # A stop that arrives right after a reload still ends cleanly.
        node.write_settings(level="error")
        node.process.send_signal(signal.SIGHUP)
        node.process.send_signal(signal.SIGTERM)
        assert await node.process.wait() == 0


async def test_json_log_lines_carry_request_ids_and_never_a_token(tmp_path: Path) -> None:
    secret = "shc_" + "s3cr3t" * 6
    async with running_node(tmp_path, "--log-level", "debug", log_format="json") as node:
        base = f"http://127.0.0.1:{node.api_port}"
        async with aiohttp.ClientSession() as session:
            await until(lambda: node.has_logged("leader_elected"))
            await session.put(f"{base}/v1/namespaces/orders", json={"kind": "open"})
            heartbeat = {
                "incarnation": "i1",
                "sequence": 1,
                "joining": True,
                "host": "h",
                "address": "a",
            }
            trace = "4bf92f3577b34da6a3ce929d0e0e4736"
            headers = {
                "X-Request-Id": "my-request",
                "traceparent": f"00-{trace}-00f067aa0ba902b7-01",
                "Authorization": f"Bearer {secret}",
            }
            url = f"{base}/v1/namespaces/orders/executors/e1/heartbeat"
            async with session.post(url, json=heartbeat, headers=headers) as response:
                assert response.status == 200
        # A malformed request must not get its token into the log either.
        reader, writer = await asyncio.open_connection("127.0.0.1", node.api_port)
        writer.write(f"GET /\x01 HTTP/1.1\r\nAuthorization: Bearer {secret}\x00\r\n\r\n".encode())
        assert b"400" in await reader.readline()
        writer.close()
        await until(lambda: node.has_logged("executor_joined"))
        node.process.send_signal(signal.SIGTERM)
        assert await node.process.wait() == 0
    lines = [json.loads(line) for line in node.log.splitlines()]
    (joined,) = [line for line in lines if line["event"] == "executor_joined"]
    assert joined["request_id"] == "my-request"
    assert joined["trace_id"] == trace
    assert (joined["namespace"], joined["executor"], joined["node"]) == ("orders", "e1", "n1")
    assert joined["term"] >= 1
    assert joined["revision"] >= 1
    assert "s3cr3t" not in node.log.decode()


async def test_an_edited_policy_is_logged_with_its_command_and_asks_for_no_restart(
    tmp_path: Path,
) -> None:
    rooms = '[namespaces.rooms]\nkind = "open"\npolicy.on_lease_loss = "{}"\n'
    advice = "shardctl namespace update rooms --set on_lease_loss=stop"
    variable = {"SHARD_COORDINATOR__STORAGE__DIR": str(tmp_path / "journal")}
    async with running_node(tmp_path, extra=rooms.format("continue"), **variable) as node:
        async with Operator(f"127.0.0.1:{node.api_port}", timeout_s=60) as operator:
            await until(operator.namespaces)
        assert not node.has_logged("settings_not_applied")
        node.write_settings(level="info", extra=rooms.format("stop"))
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.has_logged(advice))
        # A further namespace does need a restart.
        node.write_settings(
            level="info", extra=rooms.format("stop") + '[namespaces.b]\nkind="open"'
        )
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.log.count(advice.encode()) == 2)
        node.process.send_signal(signal.SIGTERM)
        await until(lambda: node.has_logged("node_stopped"))
        assert node.log.count(b"reload_needs_restart sections=namespaces") == 1
    (tmp_path / "notify").unlink()
    async with running_node(tmp_path, extra=rooms.format("stop"), **variable) as node:
        await until(lambda: node.has_logged(advice))


@pytest.mark.parametrize("options", [[], ["--check"]])
def test_a_node_does_not_start_without_a_place_for_its_journal(
    tmp_path: Path, options: list[str]
) -> None:
    raft, api = free_ports(2)
    config = tmp_path / "n1.toml"
    config.write_text(SETTINGS.format(raft=raft, api=api, level="info").replace("storage.", "# "))
    command = [sys.executable, "-m", "coordinator", "--config", str(config), *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert result.returncode == 2
    assert "storage.dir: is missing" in result.stderr


async def test_a_log_level_from_the_command_line_survives_a_reload(tmp_path: Path) -> None:
    async with running_node(tmp_path, "--log-level", "debug") as node:
        node.process.send_signal(signal.SIGHUP)
        await until(lambda: node.has_logged("reloaded log_level=debug"))


def test_changed_sections_names_the_settings_sections_that_differ() -> None:
    before = parse_settings(SETTINGS.format(raft=7071, api=7070, level="info"), {})
    after = parse_settings(
        SETTINGS.format(raft=7072, api=7070, level="debug") + '[namespaces.a]\nkind = "open"', {}
    )
    assert changed_sections(before, before) == set()
    assert changed_sections(before, after) == {"node", "log", "namespaces"}


async def test_a_node_whose_log_is_not_read_serves_and_stops(tmp_path: Path) -> None:
    raft, api = free_ports(2)
    config = tmp_path / "n1.toml"
    config.write_text(SETTINGS.format(raft=raft, api=api, level="info"))
    unread, stderr = socket.socketpair()
    with unread, stderr:
        with suppress(BlockingIOError):
            while True:
                stderr.send(bytes(4096), socket.MSG_DONTWAIT)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-S", str(DIE_WITH_PARENT_SCRIPT), str(os.getpid())),
            *(sys.executable, "-m", "coordinator", "--config", str(config)),
            stderr=stderr,
        )

        async def is_ready() -> bool:
            with suppress(aiohttp.ClientError):
                async with aiohttp.request("GET", f"http://127.0.0.1:{api}/readyz") as response:
                    return response.ok
            return False

        try:
            await until(is_ready, within_s=50.0)
        finally:
            process.terminate()
        assert await process.wait() == 0


STOPPED_DURING_A_LOOKUP = """
import os, runpy, signal, socket, threading
look_up = socket.getaddrinfo

def stop_and_hang(host, *arguments, **options):
    if host == "localhost":
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait()
    return look_up(host, *arguments, **options)

socket.getaddrinfo = stop_and_hang
runpy.run_module("coordinator", run_name="__main__")
"""


def test_a_node_exits_while_the_lookup_of_a_peer_hangs(tmp_path):
    raft, api, lower, higher = free_ports(4)
    peers = f', n0 = "localhost:{lower}", n2 = "localhost:{higher}" }}'
    config = tmp_path / "n1.toml"
    config.write_text(SETTINGS.format(raft=raft, api=api, level="info").replace(" }", peers))
    command = [sys.executable, "-c", STOPPED_DURING_A_LOOKUP, "--config", str(config)]
    node = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert node.returncode == 0, node.stderr
    assert "node_stopped" in node.stderr
