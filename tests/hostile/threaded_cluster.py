"""Three real nodes on a separate event loop, for synchronous callers.

The Hypothesis state machine in `machine.py` sends its random requests through this. The nodes run
in a thread, so they keep running between requests. Otherwise a second that Hypothesis spends
generating the next request would stall the cluster.
"""

import asyncio
import contextlib
import itertools
import threading
import time
from collections.abc import Coroutine, Mapping
from typing import Any, Self

from tests.api.client import ApiClient, api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.api.responses import ApiResponse
from tests.claim_window import close_claim_window

NODES = 3
FIRST_NODE = 0
REQUEST_TIMEOUT_S = 60.0
RETRY_REASONS = {"no_leader", "outcome_unknown", "rate_limited", "recovering"}
POLICY = {
    "initial_hold_s": 0,
    "lease_ttl_s": 600,
    "balancer": {"mode": "off"},
    "poison_threshold": None,  # never park a shard automatically
    "return_window_s": 0,  # never reserve shards for an executor that leaves
}
"""Prevents background changes: no lease expires, and shards move only on request."""


class ThreadedCluster:
    """Sends requests to any node and validates each response against the OpenAPI document."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="nodes", daemon=True)
        self._context = contextlib.AsyncExitStack()
        self._clients: list[ApiClient] = []
        self._nodes: list[Any] = []
        self._numbers = itertools.count(1)

    def __enter__(self) -> Self:
        self._thread.start()
        self.run(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        self.run(self._context.aclose())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(REQUEST_TIMEOUT_S)
        self._loop.close()

    async def _start(self) -> None:
        self._nodes = await self._context.enter_async_context(
            running_nodes(*cluster_settings(NODES))
        )
        for node in self._nodes:
            self._clients.append(await self._context.enter_async_context(api_client(node)))
        for client in self._clients:
            await wait_until_ready(client)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the nodes' event loop, and wait for its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(REQUEST_TIMEOUT_S)

    def request(
        self,
        node: int,
        method: str,
        path: str,
        body: Any = None,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> ApiResponse:
        """Send a request, retrying until a leader responds.

        `node` is an index from 0. `body` is encoded as JSON, while `data` is sent as it is.

        On a busy machine, three nodes in one process occasionally lose their leader. Requests
        rejected for that reason, or with an unknown outcome, are retried with the same idempotency
        key.
        """
        all_headers = {"Idempotency-Key": f"w-{next(self._numbers)}", **(headers or {})}
        ends_at = time.monotonic() + REQUEST_TIMEOUT_S
        while True:
            response = self.run(
                self._clients[node].request(method, path, body, data=data, headers=all_headers)
            )
            if response.reason not in RETRY_REASONS or time.monotonic() > ends_at:
                return response
            time.sleep(0.05)

    def create_namespace(self) -> str:
        """Create an open namespace with its claim window closed, and return its path."""
        name = f"m{next(self._numbers)}"
        path = f"/v1/namespaces/{name}"
        response = self.request(FIRST_NODE, "PUT", path, {"kind": "open", "policy": POLICY})
        assert response.status == 201, response.raw
        self.run(close_claim_window(self._nodes, name))
        return path

    def delete_namespace(self, path: str) -> None:
        """Delete the namespace at this path."""
        name = path.rpartition("/")[2]
        response = self.request(FIRST_NODE, "DELETE", f"{path}?confirm={name}&force=true")
        assert response.status == 204, response.raw
