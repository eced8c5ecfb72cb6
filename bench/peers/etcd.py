"""Runs three nodes of Debian's etcd on loopback and builds requests for its HTTP gateway.

Like our journal, etcd stores acknowledged writes on disk with one sync per batch.
"""

import asyncio
import base64
import json
import shutil
import time
from pathlib import Path
from typing import Final

import aiohttp

from bench.api.driver import Request
from tests.rig.processes import Processes, free_ports

READY_S: Final = 30.0
REQUEST_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.1


def unavailable_reason() -> str | None:
    """Return the reason etcd is unavailable, or None."""
    if shutil.which("etcd") is None:
        return "etcd is not installed (Debian: etcd-server)"
    return None


async def start(folder: Path, processes: Processes) -> list[str]:
    """Start three nodes, wait for a leader and return their URLs, the leader's first."""
    program = shutil.which("etcd")
    if program is None:
        raise FileNotFoundError("etcd")
    ports = free_ports(6)
    clients = [f"http://127.0.0.1:{port}" for port in ports[:3]]
    peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
    members = ",".join(f"e{at}={url}" for at, url in enumerate(peers))
    for at, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        argv = [program, "--name", f"e{at}", "--data-dir", str(folder / f"e{at}")]
        argv += ["--listen-client-urls", client, "--advertise-client-urls", client]
        argv += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        argv += ["--initial-cluster", members, "--initial-cluster-state", "new"]
        argv += ["--logger", "zap", "--log-level", "error"]
        await processes.start(f"e{at}", argv)
    leader = await _leader(clients)
    return [leader, *[url for url in clients if url != leader]]


async def _leader(clients: list[str]) -> str:
    end = time.monotonic() + READY_S
    async with aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
    ) as session:
        while time.monotonic() < end:
            for url in clients:
                try:
                    async with session.post(f"{url}/v3/maintenance/status", data="{}") as response:
                        body = await response.json()
                except (aiohttp.ClientError, TimeoutError):
                    continue
                if body.get("leader") and body["leader"] == body["header"]["member_id"]:
                    return url
            await asyncio.sleep(POLL_S)
    raise TimeoutError(f"etcd has no leader within {READY_S:g} s")


def version_of(text: str) -> str:
    """Parse the output of `etcd --version`."""
    return text.partition("etcd Version: ")[2].split("\n", 1)[0].strip() or "of unknown version"


def put(key: str, value: object) -> Request:
    """Build a write request for the v3 JSON gateway."""
    body = {"key": encode(key), "value": encode(json.dumps(value))}
    return Request("POST", "/v3/kv/put", json.dumps(body).encode())


def get(key: str) -> Request:
    """Build a read request."""
    return Request("POST", "/v3/kv/range", json.dumps({"key": encode(key)}).encode())


def swap(key: str, revision: int, value: object) -> Request:
    """Build a write conditional on the key's last revision; 0 means the key is absent."""
    unchanged = {"target": "MOD", "key": encode(key), "mod_revision": str(revision)}
    put = {"request_put": {"key": encode(key), "value": encode(json.dumps(value))}}
    return Request(
        "POST", "/v3/kv/txn", json.dumps({"compare": [unchanged], "success": [put]}).encode()
    )


def watch(prefix: str) -> Request:
    """Build a request that streams the changes under a prefix, one per line."""
    wanted = {"key": encode(prefix), "range_end": range_end(prefix)}
    return Request("POST", "/v3/watch", json.dumps({"create_request": wanted}).encode())


def keep_alive(lease: int) -> Request:
    """Build a lease renewal."""
    return Request("POST", "/v3/lease/keepalive", json.dumps({"ID": str(lease)}).encode())


def encode(text: str) -> str:
    """Encode a key or value for the gateway."""
    return base64.b64encode(text.encode()).decode()


def decode(body: str) -> str:
    """Decode a key or value from the gateway."""
    return base64.b64decode(body).decode()


def decode_json(value: str) -> dict[str, str]:
    """Decode a JSON value from the gateway."""
    result: dict[str, str] = json.loads(decode(value))
    return result


def range_end(prefix: str) -> str:
    """Return the encoded range end for a prefix."""
    return encode(prefix[:-1] + chr(ord(prefix[-1]) + 1))
