"""A web request and the blocking classes send and call once, through a real node."""

import queue
import warnings

import pytest
from fastapi import FastAPI, Request

from shard_coordinator import Method, SqlStore, blocking
from shard_coordinator.asgi import ShardMiddleware

with warnings.catch_warnings(action="ignore"):  # Starlette prefers a successor of httpx
    from starlette.testclient import TestClient

credit = Method[int, int]("credit", once=True)


def shop(url):
    app, carts = FastAPI(), SqlStore(url, table="carts")
    app.add_middleware(ShardMiddleware, namespace="carts", key="/carts/{user}", state=carts)

    @app.post("/carts/ann/async")
    async def in_task(request: Request):
        async with (stored := request.state.stored).transaction():
            stored.send("shop", credit, 1, namespace="bank", table="shard_state")
            await stored.delete()

    @app.post("/carts/ann/plain")
    def in_thread(request: Request):
        with (stored := request.state.stored).transaction():
            stored.send("shop", credit, 10, namespace="bank", table="shard_state")

    return app


@pytest.mark.long
@pytest.mark.usefixtures("shard_node")
def test_web_requests_send_to_a_blocking_executor(tmp_path):
    url, audited = f"sqlite:///{tmp_path}/state.db", queue.SimpleQueue()
    executor = blocking.Executor(namespace="bank", state=SqlStore(url, default={"cents": 0}))

    @executor.serve(credit)
    def on_credit(shard, cents, state, stored):
        state["cents"] += cents
        if shard.key == "shop":
            stored.send("audit", credit, cents)
        else:
            audited.put(state["cents"])
        return state["cents"]

    with executor, blocking.Router(namespace="bank") as router, TestClient(shop(url)) as client:
        for way in "async", "plain":
            client.post(f"/carts/ann/{way}").raise_for_status()
        assert [audited.get(timeout=60) for _ in range(2)] == [1, 11]
        assert [router.ask("shop", credit, 100, id=1) for _ in range(2)] == [111, 111]
