"""Runs a three-node etcd cluster, as a system to compare the coordinator with.

Keys are read, written and watched through etcd's JSON gateway, which encodes keys and values in
base64. Like a coordinator with a journal, etcd syncs each batch of writes to disk before it
responds.
"""

import asyncio
import base64
import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp

from bench.baselines.installed import ETCD
from tests.ports import free_ports
from tests.rig.processes import Processes

START_TIMEOUT_S: Final = 60.0
COLUMN: Final = "etcd, JSON gateway"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its JSON value and the revision of its last change."""

    key: str
    value: Any
    revision: int

    @classmethod
    def parse(cls, key_value: dict[str, str]) -> Entry:
        """Decode a key-value object from a response of the gateway."""
        key = base64.b64decode(key_value["key"]).decode()
        value = base64.b64decode(key_value["value"]).decode()
        return cls(key, json.loads(value), int(key_value["mod_revision"]))


class Cluster:
    """A running etcd cluster. Reads and writes go to its leader."""

    def __init__(self, urls: list[str], pids: list[int], session: aiohttp.ClientSession) -> None:
        self.urls = urls
        self.pids = pids
        self.leader_url = ""
        self._session = session

    async def wait_for_leader(self) -> None:
        """Wait for the first election, and set `leader_url`."""
        async with asyncio.timeout(START_TIMEOUT_S):
            while not self.leader_url:
                await asyncio.sleep(0.1)
                for url in self.urls:
                    with contextlib.suppress(aiohttp.ClientError):
                        status = await self._post(f"{url}/v3/maintenance/status", {})
                        if status.get("leader") == status["header"]["member_id"]:
                            self.leader_url = url

    async def get(self, key: str) -> Entry:
        """Read a key that exists."""
        response = await self._post(f"{self.leader_url}/v3/kv/range", {"key": _base64(key)})
        return Entry.parse(response["kvs"][0])

    async def put(self, key: str, value: object) -> int:
        """Write a key and return the new revision."""
        response = await self._post(f"{self.leader_url}/v3/kv/put", put_body(key, value))
        return int(response["header"]["revision"])

    async def compare_and_swap(self, entry: Entry, value: object) -> None:
        """Write a key in a transaction. Raises RuntimeError if it changed after `entry`."""
        # `MOD` compares the revision at which the key was last modified.
        unchanged = {"target": "MOD", "key": _base64(entry.key), "mod_revision": entry.revision}
        body = {"compare": [unchanged], "success": [{"request_put": put_body(entry.key, value)}]}
        if not (await self._post(f"{self.leader_url}/v3/kv/txn", body)).get("succeeded"):
            raise RuntimeError(f"conflicting write to {entry.key}")

    async def _post(self, url: str, body: object) -> Any:
        async with self._session.post(url, json=body, raise_for_status=True) as response:
            return await response.json()


@contextlib.asynccontextmanager
async def running_cluster(folder: Path) -> AsyncIterator[Cluster]:
    """Run three nodes on loopback until the context exits."""
    names = ("e1", "e2", "e3")
    free_urls = (f"http://127.0.0.1:{port}" for port in free_ports(2 * len(names)))
    client_urls = {name: next(free_urls) for name in names}
    raft_urls = {name: next(free_urls) for name in names}
    members = ",".join(f"{name}={url}" for name, url in raft_urls.items())
    async with Processes(folder) as processes, aiohttp.ClientSession() as session:
        for name in names:
            url, raft_url = client_urls[name], raft_urls[name]
            argv = [ETCD.path, "--name", name, "--data-dir", str(folder / name)]
            argv += ["--listen-client-urls", url, "--advertise-client-urls", url]
            argv += ["--listen-peer-urls", raft_url, "--initial-advertise-peer-urls", raft_url]
            argv += ["--initial-cluster", members, "--logger", "zap", "--log-level", "error"]
            await processes.start(name, argv)
        cluster = Cluster(list(client_urls.values()), processes.pids, session)
        await cluster.wait_for_leader()
        yield cluster


async def watch(url: str, prefix: str) -> AsyncIterator[list[Entry]]:
    """Yield an empty list once the watch exists, then each batch of changes under the prefix.

    Uses a plain socket, so that thousands of watches cost the benchmark little CPU.
    """
    # The range's exclusive end is the first key that does not start with the prefix.
    after_prefix = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    keys = {"key": _base64(prefix), "range_end": _base64(after_prefix)}
    body, address = json.dumps({"create_request": keys}), urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    with contextlib.closing(writer):
        head = f"POST /v3/watch HTTP/1.1\r\nHost: {address.netloc}\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\n\r\n{body}".encode())
        async for line in reader:
            if line.startswith(b"{"):  # other lines are headers and chunk sizes
                events = json.loads(line)["result"].get("events", ())
                yield [Entry.parse(event["kv"]) for event in events]
    raise ConnectionError(f"etcd at {url} ended a watch")


def put_body(key: str, value: object) -> dict[str, str]:
    """Return the body of a request to `/v3/kv/put`."""
    return {"key": _base64(key), "value": _base64(json.dumps(value))}


def create_body(key: str, value: object) -> dict[str, object]:
    """Return a body for `/v3/kv/txn` that creates the key if it is missing, or else reads it."""
    return {
        "compare": [{"key": _base64(key), "target": "CREATE", "create_revision": 0}],
        "success": [{"request_put": put_body(key, value)}],
        "failure": [{"request_range": {"key": _base64(key)}}],
    }


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
