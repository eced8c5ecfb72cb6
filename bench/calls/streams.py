"""Measures `Router.stream` beside Redis's pub/sub and a server stream of gRPC."""

import asyncio
from collections.abc import Iterable
from typing import Final

import msgspec

from bench.baselines.installed import REDIS
from bench.calls.owners import HOST
from bench.calls.stream_ends import KEYS, Figures, Plan
from bench.samples import Samples
from bench.web.stores import require_redis
from shard_coordinator import Operator
from tests.ports import free_port
from tests.rig.results import Table
from tests.rig.web_servers import WAIT_S, Servers, wait_for_port

KINDS: Final = {
    "stream": "`stream`",
    "taking": "`stream`, not `read_only`",
    "stored": "Beside {:,g} KB, 1 reader of each key",
    "stored-shared": "Beside {:,g} KB, 1,000 readers of one key",
    "redis": "Redis pub/sub",
    "grpc": "grpc.aio",
}
_MODULE: Final = "bench.calls.stream_ends"
_LIMIT_S: Final = 600.0  # for one kind


async def measure_streams(servers: Servers, kinds: Iterable[str], plan: Plan) -> Table:
    """The folder of `servers` must have the certificates of a `Site`."""
    samples = Samples()
    for kind in kinds:
        figures = await _measure(servers, kind, plan)
        row = KINDS[kind].format(plan.value_bytes / 1000)
        for paced_us, burst_us in zip(figures.paced_us, figures.burst_us, strict=True):
            samples.add(row, "A paced item", paced_us, "µs")
            samples.add(row, "An item of a burst", burst_us, "µs")
        column = f"{plan.open_streams:,} open streams"
        samples.add(row, column, figures.open_bytes / 1e6, "MB")
    return samples.to_table()


async def _measure(servers: Servers, kind: str, plan: Plan) -> Figures:
    port, running = free_port(), servers.processes.running
    names = [f"{kind}-owner"]
    if kind == "redis":
        require_redis()
        names.append("pub-sub")
        argv = [REDIS.path, "--save", "", "--dir", str(servers.folder), "--bind", HOST]
        await servers.processes.start("pub-sub", [*argv, "--port", str(port)])
        await wait_for_port(port)
    elif kind != "grpc":
        async with Operator(servers.endpoints, timeout_s=WAIT_S) as operator:
            policy = {"initial_hold_s": 0.0, "lease_ttl_s": 60.0}
            await operator.create_namespace(kind, kind="fixed", shard_count=KEYS, policy=policy)
    await servers.start(names[0], port, _MODULE, "serve", kind, str(port), SHARDCTL_PEER_HOST=HOST)
    pids, reader = [str(running[name].pid) for name in names], f"{kind}-reader"
    text = msgspec.json.encode(plan).decode()
    await servers.start(reader, port, _MODULE, "read", kind, str(port), *pids, PLAN=text)
    async with asyncio.timeout(_LIMIT_S):
        while "measured" not in servers.read_log(reader):
            if running[reader].returncode is not None:
                raise RuntimeError(f"{reader} has failed: {servers.read_log(reader)[-2000:]}")
            await asyncio.sleep(0.5)
    for name in (reader, *names):
        await servers.processes.kill(name)
    return msgspec.json.decode((servers.folder / f"{kind}.json").read_bytes(), type=Figures)
