"""Sends requests through two web workers, and returns the kit's scope keys that pass between them.

The package `recorder` runs this module under a release, and `test_files_and_link.py` runs it under
the current code. The workers are real, so it does not matter where they keep these values.
"""

import asyncio
import contextlib
import functools
from unittest import mock

from starlette.middleware.body_limit import RequestBodyLimitMiddleware

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.link.channels import Channel, Link
from shard_coordinator.stored import Stored
from shard_coordinator.testing import private_node

PREFIX = "shard_coordinator."
VARYING = {f"{PREFIX}waited_s", f"{PREFIX}session"}  # only their types are recorded
BODY = b"request"
LIFESPAN_STATE = {"account": None}


async def _respond(_scope, receive, send):
    await receive()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"x-session", b"a")]})
    await send({"type": "http.response.body", "body": b""})


async def _application(scope, receive, send):
    if scope["type"] == "http":  # the route has a higher body limit than the application
        await RequestBodyLimitMiddleware(_respond, 2 * len(BODY))(scope, receive, send)
        return
    for _ in ("startup", "shutdown"):
        await send({"type": f"{(await receive())['type']}.complete"})


@contextlib.asynccontextmanager
async def _worker(namespace, name, **options):
    worker = ShardMiddleware(
        _application, namespace=namespace, name=name, peer_host="127.0.0.1", **options
    )
    events, replies = asyncio.Queue(), asyncio.Queue()
    scope = {"type": "lifespan", "state": dict(LIFESPAN_STATE)}
    lifespan = asyncio.create_task(worker(scope, events.get, replies.put))
    events.put_nowait({"type": "lifespan.startup"})
    assert await replies.get() == {"type": "lifespan.startup.complete"}
    try:
        yield worker
    finally:
        events.put_nowait({"type": "lifespan.shutdown"})
        await lifespan


async def _request(worker, additions, headers=()):
    """Return the response's headers. `additions` are what outer middleware adds to the scope."""
    scope = {"type": "http", "method": "GET", "path": "/k/cart", "query_string": b""}
    scope |= {"headers": [(b"transfer-encoding", b"chunked"), *headers], **additions}
    messages, sent = asyncio.Queue(), asyncio.Queue()
    messages.put_nowait({"type": "http.request", "body": BODY})
    await worker(scope, messages.get, sent.put)
    start = sent.get_nowait()
    assert start["status"] == 200, start
    return start["headers"]


async def _load_nothing(_shard, _key):
    return {}


async def _save_nothing(_shard, _key, _value):
    pass


def _stored():
    return {"state": Stored(load=_load_nothing, save=_save_nothing), "shard_count": 1}


# By name: a function that returns the middleware's options, and additions to the scope.
REQUESTS = {
    "stored": (_stored, {}),
    "poll": (functools.partial(dict, long_polls=bool), {}),
    "session": (
        functools.partial(dict, key=Sticky(header="x-session"), max_concurrent_requests=1),
        {},
    ),
    "identity": (dict, {"user": object(), "state": {"account": object()}}),
    "limit": (dict, {"starlette.max_body_size": len(BODY)}),
}


async def _forward_once(name):
    """Send a request to each of two workers, so that one of them must forward it."""
    options, additions = REQUESTS[name]
    async with (
        _worker(name, "first", **{"key": "/k/{key}", **options()}) as first,
        _worker(name, "second", **{"key": "/k/{key}", **options()}) as second,
    ):
        headers = await _request(first, additions)
        with (
            mock.patch.object(Link, "open", autospec=True, side_effect=Link.open) as opened,
            mock.patch.object(Channel, "send", autospec=True, side_effect=Channel.send) as sent,
        ):
            for worker in (first, second):
                await _request(worker, additions, headers)
    scopes = [scope for (_, (_, scope, _)), _ in opened.call_args_list if "path" in scope]
    messages = [message for (_, message), _ in sent.call_args_list]
    return {
        "scope": {
            key: type(value).__name__ if key in VARYING else value
            for key, value in scopes[-1].items()
            if key.startswith(PREFIX)
        },
        "messages": [message for message in messages if message["type"].startswith(PREFIX)],
    }


async def forwarded_scope_keys():
    """Return the kit's own scope keys and messages for each of `REQUESTS`."""
    with private_node():
        return {name: await _forward_once(name) for name in REQUESTS}
