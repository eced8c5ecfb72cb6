"""The worker of docs/workers/tasks.md."""

import asyncio
from collections.abc import Mapping
from typing import Any

from bench.tenants.workers.app import NAMESPACE, App
from shard_coordinator import Executor, LoadRecorder, Shard
from shard_coordinator.network.transport import AiohttpTransport, Response


class RelayedTransport(AiohttpTransport):
    """Keeps a worker behind its relays, although the nodes tell it their own addresses."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        super().__init__()
        self._addresses = addresses

    async def request(self, method: str, url: str, **options: Any) -> Response:
        node, _, path = url.removeprefix("http://").partition("/")
        return await super().request(method, f"http://{self._addresses[node]}/{path}", **options)


async def main(app: App) -> None:
    async def tenants() -> list[int]:
        return app.tenant_ids()

    options: dict[str, Any] = {"keys": tenants, "recorder": LoadRecorder()}
    if any(node != address for node, address in app.addresses.items()):
        options["transport"] = RelayedTransport(app.addresses)
    executor = Executor(list(app.addresses), namespace=NAMESPACE, name=app.name, **options)

    @executor.task
    async def run_tenant(shard: Shard) -> None:
        await app.run_tenant(int(shard.key), shard.in_use)

    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    asyncio.run(main(App()))
