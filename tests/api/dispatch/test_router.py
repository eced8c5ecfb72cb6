"""`RouteIndex`, which finds the handler of an HTTP request without trying every route.

It is used in two ways: aiohttp's router calls `resolve`, and `bypass_router` dispatches ordinary
paths directly, leaving unusual ones to aiohttp. Each test handler responds with its own method,
path template and path variables.
"""

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from coordinator.api.app import NAMESPACES
from coordinator.api.dispatch.router import RouteIndex
from coordinator.api.routes import ROUTES

NAMESPACE_ROUTES = [route for route in ROUTES if route.path.startswith(f"{NAMESPACES}/")]
FELL_BACK = "left to aiohttp's router"


@pytest.fixture
def index():
    route_index = RouteIndex(NAMESPACES)
    for route in NAMESPACE_ROUTES:
        route_index.register(route.method, route.pattern, echo_handler(route))
    return route_index


def echo_handler(route):
    async def respond(_request, path):
        return web.Response(text=f"{route.method} {route.path} {dict(path)}")

    return respond


async def fallback(_request):
    """Stands in for aiohttp's router."""
    return web.Response(text=FELL_BACK)


async def dispatch_directly(index, request):
    """Return the response text of a direct dispatch."""
    return (await index.bypass_router(fallback)(request)).text


async def run_resolved_handler(match_info, method, path):
    """Return the response text of the handler that `resolve` found, called as aiohttp would."""
    request = make_mocked_request(method, path)
    request._match_info = match_info
    return (await match_info.handler(request)).text


@pytest.mark.heavy
@pytest.mark.parametrize(
    "route", NAMESPACE_ROUTES, ids=lambda route: f"{route.method} {route.path}"
)
async def test_every_path_resolves_to_its_route_and_variables(index, route):
    path = route.path.format(**{name: f"{name}%2F-%C3%A9" for name in route.variables})
    match_info, _ = await index.resolve(make_mocked_request(route.method, path))
    response = await run_resolved_handler(match_info, route.method, path)
    assert response.startswith(f"{route.method} {route.path} ")
    assert set(match_info) == set(route.variables)
    # Direct dispatch declines this path, because its variables are percent-encoded.
    assert await dispatch_directly(index, make_mocked_request(route.method, path)) == FELL_BACK


@pytest.mark.heavy
@pytest.mark.parametrize(
    "route", NAMESPACE_ROUTES, ids=lambda route: f"{route.method} {route.path}"
)
async def test_direct_dispatch_agrees_with_the_router(index, route):
    path = route.path.format(**{name: f"{name}.1:@" for name in route.variables})
    request = make_mocked_request(route.method, path)
    match_info, _ = await index.resolve(request)
    routed = await run_resolved_handler(match_info, route.method, path)
    assert await dispatch_directly(index, request) == routed


@pytest.mark.parametrize(
    ("method", "path", "headers"),
    [
        ("POST", "//executors/e/heartbeat", {}),
        ("POST", "/n/executors//heartbeat", {}),
        ("GET", "/n/", {}),
        ("GET", "/n/executors/e/heartbeat", {}),
        ("POST", "/n/executors/e/nothing", {}),
        ("POST", "/n/executors/a%2Fb/heartbeat", {}),
        ("POST", "/n/executors/e/heartbeat", {"Expect": "100-continue"}),
    ],
    ids=[
        "empty namespace",
        "empty executor",
        "trailing slash",
        "wrong method",
        "unknown route",
        "percent-encoding",
        "Expect header",
    ],
)
async def test_unusual_requests_fall_back_to_aiohttp(index, method, path, headers):
    request = make_mocked_request(method, f"{NAMESPACES}{path}", headers=headers)
    assert await dispatch_directly(index, request) == FELL_BACK


async def test_variable_may_equal_another_routes_last_segment(index):
    key = "pin"  # also the last segment of the route that pins a shard
    match_info, _ = await index.resolve(make_mocked_request("GET", f"{NAMESPACES}/n/shards/{key}"))
    assert dict(match_info) == {"namespace": "n", "key": "pin"}
    response = await dispatch_directly(
        index, make_mocked_request("GET", f"{NAMESPACES}/n/shards/{key}")
    )
    assert response.startswith("GET /v1/namespaces/{namespace}/shards/{key} ")


async def test_allowed_methods_are_returned_only_for_known_paths(index):
    match_info, allowed = await index.resolve(
        make_mocked_request("DELETE", f"{NAMESPACES}/n/shards/k/pin")
    )
    assert (match_info, allowed) == (None, {"POST"})
    match_info, allowed = await index.resolve(
        make_mocked_request("GET", f"{NAMESPACES}/n/nothing/of")
    )
    assert (match_info, allowed) == (None, set())


async def test_few_resources_are_tried_for_any_path(index, monkeypatch):
    tries = 0
    original_match = web.DynamicResource._match

    def match_and_count(self, path):
        nonlocal tries
        tries += 1
        return original_match(self, path)

    monkeypatch.setattr(web.DynamicResource, "_match", match_and_count)
    for route in NAMESPACE_ROUTES:
        tries = 0
        await index.resolve(
            make_mocked_request(route.method, route.path.replace("{", "").replace("}", ""))
        )
        # Only routes with the same number of segments and a matching last one are tried.
        assert 1 <= tries <= 6, route.path
