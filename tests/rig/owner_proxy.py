"""Runs HAProxy on loopback with configs/proxy/haproxy-owners.cfg, for tests and benchmarks."""

import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.rig.web_servers import Servers, wait_for_port

HAPROXY: Final = shutil.which("haproxy", path=f"{os.environ.get('PATH')}:/usr/sbin") or "haproxy"
EXAMPLE: Final = Path(__file__).parents[2] / "configs" / "proxy" / "haproxy-owners.cfg"
RECEIVER_HEADER: Final = "x-receiver"
"""Added to each response: the PID of the server to which the proxy sent the request."""


async def start_proxy(
    launcher: Servers,
    name: str,
    port: int,
    port_by_server: Mapping[str, int],
    *,
    key_prefix: str | None,
    admin_socket: Path | None = None,
) -> None:
    """Start the proxy in front of running servers, which become `web1`, `web2` and so on.

    Keys follow `key_prefix` in the path. With None, the proxy only uses round robin.
    """
    # The lines of web1 are the pattern for those of every server.
    text = re.sub(r"(?m)^(backend| +server) web[23]\b.*\n", "", EXAMPLE.read_text())

    def for_each_server(found: re.Match[str]) -> str:
        lines = ""
        for number, (server, server_port) in enumerate(port_by_server.items(), start=1):
            pid = launcher.processes.running[server].pid
            line = found[0].replace("web1.example:8000", f"127.0.0.1:{server_port} id {pid}")
            lines += line.replace("web1", f"web{number}")
        return lines

    text = re.sub(r"(?m)^(backend web1\n)? +server web1 .*\n", for_each_server, text)
    if admin_socket is not None:
        text = f"global\n    stats socket {admin_socket} level admin\n{text}"
    text = re.sub(r"(?m)^( +bind) .*", rf"\1 127.0.0.1:{port}", text)
    if key_prefix is None:
        text = re.sub(r"(?m)^.*(gpt0|track-sc0|x-shard-owner).*\n", "", text)
    else:
        text = text.replace("/rooms/", key_prefix)
    text += f"    http-response set-header {RECEIVER_HEADER} %[srv_id]\n"
    config = launcher.folder / f"{name}.cfg"
    config.write_text(text)
    # Stay in the foreground, and accept at most 400 connections.
    await launcher.processes.start(name, [HAPROXY, "-db", "-n", "400", "-f", str(config)])
    await wait_for_port(port)
