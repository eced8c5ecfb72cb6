"""A web worker named "old". Runs inside an unpacked release and uses its test service.

A *web worker* is a uvicorn process whose `ShardMiddleware` joins as an executor.
`released_programs.py` starts this one beside workers of the current code, to test that both
versions work together. The arguments are `PORT KEY NAMESPACE ENDPOINT...`, where KEY is a path
pattern or "sticky". With `RELEASED_LINK=tls`, it links to the others as if on another machine.
"""

import asyncio
import os
import sys

import uvicorn
from fastapi import Request, Response

from shard_coordinator import asgi
from shard_coordinator.link import unix
from tests.asgi.service import build_app


def state(shard):
    """Provide each shard's state to the application. Nothing needs saving when a shard stops."""
    yield f"state of {shard.key}"


async def session(request: Request, response: Response):
    """Report the session ID that the application sees, and issue one if there is none."""
    if "sid" not in request.cookies:
        response.set_cookie("sid", "issued-by-old")
    return {"worker": "old", "id": request.cookies.get("sid")}


if __name__ == "__main__":
    port, key, namespace, *endpoints = sys.argv[1:]
    if os.environ.get("RELEASED_LINK") == "tls":
        unix.HAS_UNIX_LINKS = False
    # Nothing here reads the list of events that handlers record, or lets the slow route end.
    app = build_app("old", [], asyncio.Event())
    app.get("/session")(session)
    options = (
        {"key": asgi.Sticky(cookie="sid")} if key == "sticky" else {"key": key, "state": state}
    )
    app.add_middleware(
        asgi.ShardMiddleware, namespace=namespace, endpoints=endpoints, name="old", **options
    )
    uvicorn.run(app, port=int(port), ws="websockets-sansio")
