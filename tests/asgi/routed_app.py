"""A counter per room, with the options that configs/proxy/haproxy-owners.cfg expects."""

import os

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.stored_app import build_app


def create_app():
    """Responses name the worker by its PID."""
    app = build_app(os.getpid())
    app.add_middleware(
        ShardMiddleware,
        namespace="rooms",
        key="/k/{key}",
        state=SqlStore("sqlite:///rooms.db", default={"count": 0}),
        owner_header="x-shard-owner",
        ready_path="/ready",
    )
    return app
