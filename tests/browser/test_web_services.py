"""`Sticky` cookies and CORS work in Chromium, with several workers behind a caching nginx.

Every host name that ends in `.test` leads to that nginx, which `sites.py` describes. A browser that
lost its routing cookie can return to its worker by chance, so each test uses several.
"""

import contextlib
import re
from typing import NamedTuple

import pytest
import pytest_asyncio

from shard_coordinator import Operator
from tests.browser.conftest import CHROMIUM_ARGUMENTS
from tests.browser.page import BROWSER_MARKS, TIMEOUT_S
from tests.browser.sites import NGINX, run_nginx
from tests.ports import free_port, free_port_pair
from tests.rig.web_servers import run_servers, wait_for_port
from tests.waiting import until

pytestmark = [*BROWSER_MARKS, pytest.mark.skipif(not NGINX, reason="nginx is not installed")]

FETCH = "url => fetch(url, {credentials: 'include', cache: 'no-store'}).then(r => r.json())"
CACHE_STATUS = """url => fetch(url, {cache: 'no-store'})
    .then(async r => (await r.text(), r.headers.get('x-cache')))"""
SOCKET = """() => new Promise((resolve, reject) => Object.assign(
    new WebSocket(location.origin.replace('http', 'ws') + '/socket'),
    {onmessage: event => resolve(Number(event.data)), onerror: reject}))"""
ADD_FRAME = """src => new Promise(onload => document.body.append(
    Object.assign(document.createElement('iframe'), {src, onload: () => onload()})))"""
SUBMIT = """action => document.body.appendChild(
    Object.assign(document.createElement('form'), {action, method: 'post'})).submit()"""
PUT = """([url, key]) => fetch(url, {
    method: 'PUT', credentials: 'include', headers: key ? {authorization: key} : {}
}).then(r => [r.status, r.headers.get('retry-after')], () => 'blocked')"""


class Site(NamedTuple):
    http_port: int
    https_port: int

    def url(self, origin, path="/"):
        return f"{origin}:{self.https_port if origin.startswith('https') else self.http_port}{path}"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def servers(tmp_path_factory):
    async with run_servers(tmp_path_factory.mktemp("sites")) as servers:
        (servers.folder / "file.txt").write_text("text")
        await servers.start_dev_node(free_port_pair())
        yield servers


@contextlib.asynccontextmanager
async def serve(servers, name, factory, *, workers, **variables):
    site, app = Site(free_port(), free_port()), f"tests.browser.sites:{factory}"
    await servers.start_uvicorn(name, free_port(), app, "--factory", workers=workers, **variables)
    with run_nginx(servers.folder / name, servers.urls[name], *site):
        await wait_for_port(site.https_port)
        yield site
    await servers.stop(name)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def site(servers):
    async with serve(servers, "sticky", "create_sticky_site", workers=3) as site:
        yield site


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def chromium(browser, chromium_path):
    rules = "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND"
    arguments = [*CHROMIUM_ARGUMENTS, rules, "--no-proxy-server", "--ignore-certificate-errors"]
    chromium = await browser.browser_type.launch(executable_path=chromium_path, args=arguments)
    yield chromium
    await chromium.close()


@pytest_asyncio.fixture(loop_scope="session")
async def pages(chromium):
    """A page in each of three browsers, which share no cookies."""
    contexts = [await chromium.new_context() for _ in range(3)]
    for context in contexts:
        context.set_default_timeout(60_000)
    yield [await context.new_page() for context in contexts]
    for context in contexts:
        await context.close()


async def workers_of(page, url="/worker"):
    """Return the workers that serve concurrent requests of a page or a frame."""
    urls = [f"{url}?{number}" for number in range(6)]
    return set(await page.evaluate(f"urls => Promise.all(urls.map({FETCH}))", urls))


async def visit(page, url):
    """Open the page, and return the one worker that serves it."""
    await page.goto(url)
    (worker,) = await workers_of(page)
    return worker


async def routing_cookies(page):
    cookies = await page.context.cookies()
    return {one["name"]: one["value"] for one in cookies if one["name"].startswith("sid-worker")}


@pytest.mark.parametrize("origin", ["http://app.test", "https://app.test"])
async def test_requests_and_websockets_reach_one_worker_which_sees_no_cookie(site, pages, origin):
    for page in pages:
        assert await visit(page, site.url(origin)) == await page.evaluate(SOCKET)
        assert await page.evaluate(FETCH, "/cookies") == {}
        assert "sid" not in await page.evaluate("document.cookie")


async def test_static_files_are_cached_and_move_no_browser(site, pages):
    names = ("immutable.json", "file.txt", "generated.svg", "missing.png")
    for page, expected in zip(pages, ("MISS", "HIT", "HIT"), strict=True):
        worker = await visit(page, site.url("https://app.test"))
        cookies = await routing_cookies(page)
        for name in names:
            assert await page.evaluate(CACHE_STATUS, f"/static/{name}") == expected, name
            assert await routing_cookies(page) == cookies, name
        assert await workers_of(page) == {worker}


async def test_a_cache_gives_no_browser_the_cookie_of_another(site, pages):
    for page in pages:
        await page.goto(site.url("http://app.test", "/cached/first-request"))
    assert len({(await routing_cookies(page))["sid-worker"] for page in pages}) == len(pages)
    # Responses without the cookie are cached as they would be without the middleware.
    statuses = [await page.evaluate(CACHE_STATUS, "/cached/later") for page in pages]
    assert statuses == ["MISS", "HIT", "HIT"]


@pytest.mark.parametrize("paths", [["/login", "/logout"], ["/login?path=/admin", "/admin/worker"]])
async def test_the_applications_cookie_moves_no_browser(site, pages, paths):
    for page in pages:
        worker = await visit(page, site.url("https://app.test"))
        for path in paths:
            assert await page.evaluate(FETCH, path) == worker
            assert await workers_of(page) == {worker}


async def test_the_longest_cookie_that_browsers_accept_still_arrives(site, pages):
    await visit(pages[0], site.url("http://app.test"))
    await pages[0].evaluate(FETCH, "/login?size=4093")
    assert await pages[0].evaluate(FETCH, "/cookies") == {"sid": "x" * 4093}


async def test_a_session_that_has_only_its_id_keeps_its_worker_after_a_logout(site, pages):
    """0.3.0 deleted the routing cookie at a login."""
    for page in pages:
        worker = await visit(page, site.url("http://app.test"))
        await page.evaluate(FETCH, "/login")
        await page.context.clear_cookies(name=re.compile("sid-worker.*"))
        assert await page.evaluate(FETCH, "/logout") == worker
        assert await workers_of(page) == {worker}


async def block_third_party_cookies(page):
    session = await page.context.new_cdp_session(page)
    await session.send("Network.enable")
    await session.send(
        "Network.setCookieControls",
        {
            "enableThirdPartyCookieRestriction": True,
            "disableThirdPartyCookieMetadata": True,
            "disableThirdPartyCookieHeuristics": True,
        },
    )


@pytest.mark.parametrize("origin", ["https://app.test", "https://untold.test"])
async def test_another_site_can_embed_a_page_without_third_party_cookies(site, pages, origin):
    for page in pages:
        await block_third_party_cookies(page)
        await page.goto(site.url("https://other.test", "/blank"))
        await page.evaluate(ADD_FRAME, site.url(origin))
        frame = page.frames[1]
        await frame.evaluate(FETCH, "/cookies")
        assert await frame.evaluate(FETCH, "/cookies") == {}  # so they are blocked
        assert await workers_of(frame) == {await frame.evaluate(SOCKET)}
        assert await workers_of(page, site.url(origin, "/worker")) == await workers_of(frame)


@pytest.mark.parametrize(
    ("page_origin", "api_origin", "is_sticky"),
    [
        ("https://other.test", "https://app.test", True),
        ("http://www.app.test", "http://api.app.test", True),
        ("http://other.test", "http://app.test", False),  # as the manual says
    ],
)
async def test_a_page_of_another_origin(site, pages, page_origin, api_origin, is_sticky):
    page, url = pages[0], site.url(api_origin, "/worker")
    await page.goto(site.url(page_origin, "/blank"))
    worker = await page.evaluate(FETCH, url)
    assert bool(await routing_cookies(page)) == is_sticky
    assert not is_sticky or await workers_of(page, url) == {worker}


@pytest.mark.parametrize("origin", ["http://app.test", "https://app.test", "https://untold.test"])
async def test_another_sites_form_moves_no_browser(site, pages, origin):
    """A payment or login provider sends the browser back in this way."""
    for page in pages:
        worker = await visit(page, site.url(origin))
        cookies = await routing_cookies(page)
        await page.goto(site.url(origin.partition(":")[0] + "://other.test", "/blank"))
        await page.evaluate(SUBMIT, site.url(origin, "/form"))
        await page.wait_for_url("**/form")
        assert await routing_cookies(page) == cookies
        assert await workers_of(page) == {worker}


async def test_a_cookie_with_a_domain_and_a_lifetime(servers, pages):
    async with serve(servers, "domain", "create_sticky_site", workers=2, DOMAIN="app.test") as site:
        for page in pages:
            worker = await visit(page, site.url("https://www.app.test"))
            assert await visit(page, site.url("https://api.app.test")) == worker
            cookies = await page.context.cookies()
            assert {(one["domain"], one["expires"] > 0) for one in cookies} == {(".app.test", True)}


async def test_only_allowed_pages_read_the_middlewares_own_errors(servers, pages):
    allowed, other, _ = pages
    async with (
        serve(servers, "api", "create_api", workers=2) as site,
        Operator(servers.endpoints) as operator,
    ):
        url = site.url("https://api.app.test", "/account")
        await other.goto(site.url("https://other.test", "/blank"))
        assert await other.evaluate(PUT, [url, "acme"]) == "blocked"
        assert [shard async for shard in operator.shards("api")] == []  # after a preflight

        await allowed.goto(site.url("https://www.app.test", "/blank"))
        assert await allowed.evaluate(PUT, [url, "acme"]) == [200, None]
        assert await allowed.evaluate(PUT, [url, "unknown"]) == [404, None]
        assert await allowed.evaluate(PUT, [url, None]) == [400, None]
        assert await allowed.evaluate(PUT, [url, "x" * 300]) == [400, None]
        await operator.drain_shard("api", "acme", reason="test")

        async def is_refused():
            return await allowed.evaluate(PUT, [url, "acme"]) == [503, "1"]

        await until(is_refused, TIMEOUT_S)
        # This request needs no preflight, so the middleware's 400 reaches the browser.
        assert await other.evaluate("url => fetch(url).catch(() => 'blocked')", url) == "blocked"
