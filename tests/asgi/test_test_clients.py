"""Users' tests of an application with `ShardMiddleware`, through Starlette's `TestClient`.

The kit's pytest fixture `shard_node` gives them a private coordinator node. Without a node, or
without the lifespan that `with TestClient(app)` runs, a request for a shard key raises an error
that says what to do.
"""

import os
import warnings
from pathlib import Path

import pytest
from fastapi import FastAPI, Request

from shard_coordinator.asgi import ShardMiddleware
from tests.ports import free_port

with warnings.catch_warnings(action="ignore"):  # Starlette prefers a successor of httpx
    from starlette.testclient import TestClient


def counter_app(saved, **options):
    """An application that counts requests per key, and stores each final count in `saved`."""

    def counting(shard):
        counter = {"count": 0}
        yield counter
        saved[shard.key] = counter["count"]

    app = FastAPI()
    app.add_middleware(ShardMiddleware, namespace="c", key="/c/{name}", state=counting, **options)

    @app.get("/c/a")
    async def count(request: Request):
        request.state.shard_state["count"] += 1
        return request.state.shard_state["count"]

    app.get("/plain")(lambda: "plain")
    return app


@pytest.mark.long
def test_the_shard_node_fixture_overrides_the_users_node_and_token(tmp_path, monkeypatch, request):
    monkeypatch.setenv("SHARDCTL_LOCAL_DIR", str(tmp_path / "real"))
    monkeypatch.setenv("SHARDCTL_TOKEN_FILE", str(tmp_path / "missing"))
    # The fixture is set up only now, after the user's own environment.
    request.getfixturevalue("shard_node")
    # The endpoint `local://` normally starts the user's own node, in SHARDCTL_LOCAL_DIR.
    for options in ({}, {"endpoints": "local://"}):
        saved = {}
        with TestClient(counter_app(saved, **options)) as client:
            assert [client.get("/c/a").json() for _ in range(2)] == [1, 2]
        assert saved == {"a": 2}
        # After the `with` block, the client can no longer reach a shard.
        with pytest.raises(RuntimeError, match="lifespan is not running"):
            client.get("/c/a")
    # The node ran in the fixture's folder, and the user's folder was not touched.
    assert (Path(os.environ["SHARDCTL_LOCAL_DIR"]) / "pid").exists()
    assert not (tmp_path / "real").exists()


def test_without_a_node_a_keyed_request_names_the_remedy():
    with TestClient(counter_app({}, endpoints=f"127.0.0.1:{free_port()}")) as client:
        assert client.get("/plain").json() == "plain"
        with pytest.raises(RuntimeError, match=r"Connection refused.*`shard_node`"):
            client.get("/c/a")


@pytest.mark.usefixtures("shard_node")
def test_without_the_lifespan_a_keyed_request_names_the_remedy():
    client = TestClient(counter_app({}))
    for _ in range(2):  # the first error must not change later responses
        assert client.get("/plain").json() == "plain"
        with pytest.raises(RuntimeError, match=r"with TestClient\(app\)"):
            client.get("/c/a")
