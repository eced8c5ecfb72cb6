"""Starts web workers with sticky sessions, and begins sessions on them, for middleware tests.

With `key=Sticky(...)`, `ShardMiddleware` sends each request to the worker process in which its
session began. The session's id is in a cookie or a header. `WebWorkers` runs the workers in the
test's process, and `via` names the one that receives a request.
"""

import itertools
from typing import NamedTuple

from fastapi import Request, Response

from shard_coordinator.asgi import ShardMiddleware, Sticky
from tests.asgi.workers import WebWorkers
from tests.waiting import until

BY_COOKIE, BY_HEADER = Sticky(cookie="sid"), Sticky(header="X-Session")


class Session(NamedTuple):
    """The worker on which a session began, and the request headers that continue it."""

    worker: str
    headers: dict[str, str]


async def start_sticky_worker(workers: WebWorkers, name, key=BY_HEADER, **options):
    """Start a worker with the tests' usual application, and a `/session` route in addition.

    That route keeps sessions in memory. It issues a new id if the request has none, or has
    `?rotate=true`. `options` go to the middleware.
    """
    app = workers.build_app(name)
    known_ids, numbers = set(), itertools.count()

    @app.get("/session")
    async def session(request: Request, response: Response, *, rotate: bool = False):
        session_id = request.headers.get("x-session") or request.cookies.get("sid")
        is_known = session_id in known_ids
        if session_id is None or rotate:
            new_id = f"{name}{next(numbers)}"
            known_ids.discard(session_id)
            known_ids.add(new_id)
            response.headers["x-session"] = new_id
            response.set_cookie("sid", new_id)
        return {"worker": name, "id": session_id, "is_known": is_known}

    app.add_middleware(ShardMiddleware, key=key, **workers.join_options(name) | options)
    await workers.serve(name, app)


async def begin_session(workers: WebWorkers, *, via) -> Session:
    response = await workers.get("/session", via=via)
    body = await response.json()
    return Session(body["worker"], {"x-session": response.headers["x-session"]})


async def begin_session_on(workers: WebWorkers, name) -> Session:
    """Begin sessions until one lands on the worker `name`, and return that one."""

    async def attempt():
        session = await begin_session(workers, via=name)
        return session if session.worker == name else None

    return await until(attempt)
