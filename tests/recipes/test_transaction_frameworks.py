"""Transactions work in the views of Django and Flask, each in a real server."""

import asyncio

import aiohttp
import pytest

pytestmark = pytest.mark.slow

SERVICE = """
import time
from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware

def add(state, number):
    with state["stored"].transaction():
        found = state["shard_state"]["count"]
        time.sleep(0.01)
        state["shard_state"]["count"] = found + 1
        if number % 2:
            raise KeyError(number)
    return str(found)
{application}
store = SqlStore("sqlite:///counts.db", default={{"count": 0}}, timeout_s=60)
app = ShardMiddleware(app, namespace="counts", key="/{{key}}", state=store)
"""
DJANGO = """
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [path("k/<int:n>", lambda request, n: HttpResponse(add(request.scope["state"], n)))]
app = get_asgi_application()
"""
FLASK = """
import a2wsgi, flask

site = flask.Flask(__name__)
site.post("/k/<int:n>")(lambda n: add(flask.request.environ["asgi.scope"]["state"], n))
app = a2wsgi.WSGIMiddleware(site)
"""


@pytest.mark.parametrize("application", [DJANGO, FLASK], ids=["django", "flask"])
async def test_concurrent_views_take_turns_and_a_failed_one_changes_nothing(service, application):
    async def post(number):
        async with http.post(f"{service.url}/k/{number}") as response:
            return int(await response.text()) if response.ok else -response.status

    pytest.importorskip("a2wsgi", reason="run `make test-recipes`")
    await service.run_source(SERVICE.format(application=application), worker_count=2)
    async with aiohttp.ClientSession() as http:
        assert sorted(await asyncio.gather(*map(post, range(20)))) == [-500] * 10 + [*range(10)]
