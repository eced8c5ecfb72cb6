"""A web worker with one queue and declared long polls, for any release since 0.4.0.

The arguments are `NAME PORT FRAMEWORK NAMESPACE ENDPOINT...`. A GET of `/k/x/VERB` calls `serve`.
"""

import asyncio
import sys

import uvicorn

from shard_coordinator.asgi import ShardMiddleware

queue, waiting, urlpatterns = asyncio.Queue(), set(), []


async def serve(verb: str):
    if verb == "poll":
        waiting.add(asyncio.current_task())
        try:
            return await queue.get()
        finally:
            waiting.remove(asyncio.current_task())
    if verb == "add":
        queue.put_nowait("task")
    return {"waiting": len(waiting), "queued": queue.qsize()}


def fastapi_app():
    from fastapi import FastAPI

    app = FastAPI()
    app.get("/k/x/{verb}")(serve)
    return app


def django_app():
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.http import JsonResponse
    from django.urls import path

    async def view(_request, verb):
        return JsonResponse(await serve(verb), safe=False)

    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
    urlpatterns.append(path("k/x/<verb>", view))
    return get_asgi_application()


if __name__ == "__main__":
    name, port, framework, namespace, *endpoints = sys.argv[1:]
    middleware = ShardMiddleware(
        django_app() if framework == "django" else fastapi_app(),
        namespace=namespace,
        endpoints=endpoints,
        name=name,
        key="/k/{key}",
        long_polls=lambda request: request.path.endswith("/poll"),
    )
    uvicorn.run(middleware, port=int(port), ws="none", access_log=False)
