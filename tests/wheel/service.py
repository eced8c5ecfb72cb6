"""A small user's program that shows that the built wheel works: `service.py [ENDPOINT]`.

`python -m tests.wheel` runs it in environments where the wheel is installed. It runs an executor
and a router against the endpoint, or else against `LocalCluster`, the kit's in-process coordinator.
"""

import asyncio
import sys
from pathlib import Path

import msgspec

import shard_coordinator
from shard_coordinator import Executor, Router
from shard_coordinator.testing import LocalCluster


async def own_and_route(endpoints: list[str], namespace: str) -> None:
    started, stopped = asyncio.Queue(), []
    executor = Executor(endpoints, namespace=namespace, name="worker", address="127.0.0.1:9")

    # The code before `yield` is the shard's start, and the code after it is its stop.
    @executor.shard
    async def run(shard):
        started.put_nowait(shard)
        yield
        stopped.append(shard.key)

    async with executor, Router(endpoints, namespace=namespace) as router:
        owner = await router.lookup("acme", timeout_s=60)
        shard = await started.get()
        assert (shard.key, shard.epoch) == ("acme", owner.epoch)
        assert (owner.executor, owner.address) == ("worker", "127.0.0.1:9")
        assert shard.may_act()
    assert stopped == ["acme"]


def check_invalid_utf8_is_a_decode_error() -> None:
    """The installed msgspec must raise its own error, as the kit and log codec catch no other."""
    for codec, data in ((msgspec.json, b'"\xff"'), (msgspec.msgpack, b"\xa1\xff")):
        try:
            codec.decode(data)
        except msgspec.DecodeError:
            continue
        raise AssertionError(f"{codec.__name__} accepted invalid UTF-8")


async def main(endpoints: list[str]) -> None:
    if endpoints:
        await own_and_route(endpoints, "jobs")
    else:
        async with LocalCluster() as cluster:
            await own_and_route(cluster.endpoints, cluster.namespace)


if __name__ == "__main__":
    assert Path(shard_coordinator.__file__).is_relative_to(sys.prefix), (
        f"not the wheel: {shard_coordinator.__file__}"
    )
    check_invalid_utf8_is_a_decode_error()
    asyncio.run(main(sys.argv[1:]))
