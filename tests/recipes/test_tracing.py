"""Runs the recipes under "Tracing" in docs/workers/frameworks.md, with the real agents.

Each runs in two web workers, with and without its recipe. Both agents patch the whole process.
"""

import re
from importlib.util import find_spec

import aiohttp
import pytest

from tests.docs.pages import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (find_spec("opentelemetry") and find_spec("opentelemetry.instrumentation")),
        reason="run `make test-recipes`",
    ),
]

SERVICE = """
import aiohttp
from fastapi import FastAPI
from shard_coordinator.asgi import ShardMiddleware

app = FastAPI()
app.add_middleware(ShardMiddleware, namespace="traced", key="/k/{name}")

@app.get("/call")
async def call(url: str):
    async with aiohttp.request("GET", url):
        return recorded_urls()
"""
OPENTELEMETRY = """
from opentelemetry import trace
from opentelemetry.instrumentation.aiohttp_client import AioHttpClientInstrumentor
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

provider, processor, spans = TracerProvider(), SpanProcessor(), []
processor.on_start = lambda span, parent_context=None: spans.append(span)
provider.add_span_processor(processor)
trace.set_tracer_provider(provider)
AioHttpClientInstrumentor().instrument()

def recorded_urls():
    return [span.attributes["http.url"] for span in spans if span.kind is trace.SpanKind.CLIENT]

@app.get("/k/{name}")
async def trace_of_handler(name: str):
    return trace.get_current_span().get_span_context().trace_id

@app.get("/traces")
async def traces():
    return [span.context.trace_id for span in spans]
"""
SENTRY = """
import sentry_sdk

crumbs, init = [], sentry_sdk.init

def record_what_is_kept(before_breadcrumb=lambda crumb, _hint: crumb):
    def record(crumb, hint):
        crumbs.extend(filter(None, [before_breadcrumb(crumb, hint)]))

    transport = type("Nowhere", (sentry_sdk.Transport,), {"capture_envelope": lambda *_: None})
    init("http://key@127.0.0.1/1", transport=transport, before_breadcrumb=record)

sentry_sdk.init = record_what_is_kept

def recorded_urls():
    return [crumb["data"]["url"] for crumb in crumbs if crumb.get("type") == "http"]
"""
WITHOUT_HOOK = """
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
FastAPIInstrumentor.instrument_app(app)
"""
WITH_AND_WITHOUT = pytest.mark.parametrize("has_recipe", [True, False])


def block(containing):
    page = (ROOT / "docs/workers/frameworks.md").read_text()
    (found,) = (one for one in re.findall(r"(?s)```\w+\n(.*?)```", page) if containing in one)
    return found


@pytest.fixture(autouse=True)
def _opentelemetry_is_on(no_telemetry, monkeypatch):  # noqa: ARG001 - it must run first
    monkeypatch.delenv("OTEL_SDK_DISABLED")


async def get(service, worker, path, **query):
    url = f"http://127.0.0.1:{service.ports[worker]}{path}"
    async with aiohttp.request("GET", url, params=query, raise_for_status=True) as response:
        return await response.json()


async def assert_recorded_requests(service, *, has_the_kits):
    own = f"http://127.0.0.1:{service.ports['w0']}/openapi.json"
    urls = await get(service, "w0", "/call", url=own)
    assert own in urls
    assert (urls != [own]) == has_the_kits, urls


@WITH_AND_WITHOUT
async def test_opentelemetry_records_only_the_programs_requests(service, monkeypatch, has_recipe):
    if has_recipe:
        monkeypatch.setenv(*re.fullmatch(r"export (\w+)='(.*)'\n", block("EXCLUDED")).groups())
    await service.run_source(SERVICE + OPENTELEMETRY, worker_count=1)
    await assert_recorded_requests(service, has_the_kits=not has_recipe)


@WITH_AND_WITHOUT
async def test_sentry_keeps_only_the_programs_requests(service, has_recipe):
    recipe = block("before_breadcrumb") if has_recipe else "sentry_sdk.init()"
    await service.run_source(SERVICE + SENTRY + recipe, worker_count=1)
    await assert_recorded_requests(service, has_the_kits=not has_recipe)


@WITH_AND_WITHOUT
async def test_a_forwarded_request_has_one_trace(service, has_recipe):
    recipe = block("server_request_hook") if has_recipe else WITHOUT_HOOK
    await service.run_source(SERVICE + OPENTELEMETRY + recipe, worker_count=2)
    is_whole = [
        await get(service, worker, "/k/a") in await get(service, worker, "/traces")
        for worker in service.ports
    ]
    assert sorted(is_whole) == [has_recipe, True]
