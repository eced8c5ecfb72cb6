"""With `key=Sticky(...)`, the middleware marks each session id with the worker that issued it.

It prefixes the application's session id with `wTAG~`, where the *tag* names the worker, and removes
the prefix from requests. For requests without an id, the middleware sets a *routing cookie*,
`sid-worker`.

The kit's ASGI middleware can thus send every request of a session to the web worker in which the
session began. `Sticky` names the cookie or header that holds the id.
"""

import asyncio
import re
from typing import NamedTuple

import pytest

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.asgi.sessions.ids import SessionReader

TAG, OTHER_TAG = "0123456789abcdef", "f" * 16
BY_COOKIE, BY_HEADER = Sticky(cookie="sid"), Sticky(header="X-Session")
OWN = "sid-worker-8d9001d3"  # the name for the namespace "shop"
RELEASED = f"sid-worker=w{TAG}~0a1b2c3d"  # as 0.3.0 set it
ROUTED_HERE = f"{OWN}=w{TAG}~0a1b2c3d"


class Rewritten(NamedTuple):
    tags_in_request: list[str]
    to_application: list[str]  # the values of the request's headers
    to_client: list[str]  # the values of the response's headers


async def rewrite_headers(
    sticky, *, request=(), response=(), scheme="http", method="POST", status=200
) -> Rewritten:
    """Pass the headers of a request and its response through the worker `TAG`."""

    def encode(headers):
        return [(name.encode(), value.encode()) for name, value in headers]

    def values(message):
        return [value.decode() for _, value in message["headers"]]

    scope = {"headers": encode(request), "scheme": scheme, "method": method}
    sent = asyncio.Queue()
    session = SessionReader(sticky, "shop").take_session(scope)
    session.worker = TAG
    # `take_session` removed the tags from `scope`. This `send` adds them to a response.
    send = session.tagging(sent.put)
    await send({"type": "http.response.start", "status": status, "headers": encode(response)})
    return Rewritten(session.tags, values(scope), values(sent.get_nowait()))


SESSION_IDS = ["abc", '"a b"', "a=b==", f"w{OTHER_TAG}~abc", "é"]


@pytest.mark.parametrize("session_id", SESSION_IDS)
async def test_the_application_sees_its_original_session_header(session_id):
    first = await rewrite_headers(BY_HEADER, response=[("X-Session", session_id)])
    (tagged_id,) = first.to_client
    second = await rewrite_headers(BY_HEADER, request=[("x-session", tagged_id)])
    assert second == Rewritten(tags_in_request=[TAG], to_application=[session_id], to_client=[])


@pytest.mark.parametrize("session_id", SESSION_IDS)
async def test_the_application_sees_its_original_session_cookie(session_id):
    first = await rewrite_headers(BY_COOKIE, response=[("Set-Cookie", f"sid={session_id}; Secure")])
    set_cookie, *_routing = first.to_client
    assert set_cookie.endswith("; Secure")
    # Other cookies are unchanged, even `xsid`, whose name ends alike and whose value looks tagged.
    cookies = f"a=1; {set_cookie.removesuffix('; Secure')}; xsid=w{TAG}~2; {ROUTED_HERE}"
    assert await rewrite_headers(BY_COOKIE, request=[("cookie", cookies)]) == Rewritten(
        tags_in_request=[TAG],
        to_application=[f"a=1; sid={session_id}; xsid=w{TAG}~2"],
        to_client=[],
    )


def routing_cookies(rewritten):
    """Return the routing cookies that a response sets, with `ID` in place of the value."""
    own = [value for value in rewritten.to_client if OWN in value]
    cookies = [value for value in rewritten.to_client if "-worker" in value and value not in own]
    assert [value.replace(OWN, "sid-worker") for value in own] == cookies
    return [re.sub(f"=w{TAG}~[0-9a-f]{{8}};", "=ID;", cookie) for cookie in cookies]


@pytest.mark.parametrize("deletion", ["sid=; Max-Age=0", 'sid=""; Max-Age=0'])
async def test_a_logout_leaves_the_routing_cookie(deletion):
    rewritten = await rewrite_headers(
        BY_COOKIE,
        request=[("cookie", f"sid=w{TAG}~1; {ROUTED_HERE}")],
        response=[("set-cookie", deletion)],
    )
    assert rewritten.to_application == ["sid=1"]
    assert rewritten.to_client == [deletion]


@pytest.mark.parametrize(
    ("cookies", "tags", "is_set"),
    [
        (ROUTED_HERE, [TAG], False),
        (RELEASED, [TAG], True),
        (f"sid=w{TAG}~1", [TAG], True),  # 0.3.0 deleted the routing cookie at a login
        (f"sid-worker=w{OTHER_TAG}~2; sid=w{TAG}~1", [TAG, OTHER_TAG], True),
        (f"{OWN}=w{OTHER_TAG}~2; {ROUTED_HERE}", [OTHER_TAG, TAG], False),  # two domains
        (f"sid-worker=w{OTHER_TAG}~2; {ROUTED_HERE}", [TAG, OTHER_TAG], False),  # two services
        (f"sid-worker-0000abcd=w{OTHER_TAG}~2", [], True),  # of another service
        (f"{OWN}-partitioned=w{OTHER_TAG}~2; {ROUTED_HERE}", [TAG, OTHER_TAG], False),
        (f"{OWN}-partitioned=w{TAG}~2", [TAG], False),
        (f"sid=w{OTHER_TAG}~1; " * 9 + ROUTED_HERE, [OTHER_TAG] * 4 + [TAG], False),
        ("sid-worker=junk; sid-worker", [], True),
    ],
)
async def test_the_routing_cookie_is_hidden_and_follows_the_serving_worker(cookies, tags, is_set):
    rewritten = await rewrite_headers(BY_COOKIE, request=[("cookie", cookies)])
    assert rewritten.tags_in_request == tags
    assert "worker" not in "".join(rewritten.to_application)
    assert bool(routing_cookies(rewritten)) == is_set


@pytest.mark.parametrize(("length", "is_tagged"), [(4075, True), (4076, False)])
async def test_a_tag_never_makes_a_cookie_too_long_for_browsers(length, is_tagged):
    response = [("set-cookie", f"sid={'x' * length}; Path=/")]
    set_cookie, *_routing = (await rewrite_headers(BY_COOKIE, response=response)).to_client
    assert (TAG in set_cookie) == is_tagged


LAX = "sid-worker=ID; Path=/; HttpOnly; SameSite=Lax"
SECURE = "sid-worker=ID; Path=/; HttpOnly; SameSite=None; Secure"
COPY = "sid-worker-partitioned=ID; Path=/; HttpOnly; SameSite=None; Secure; Partitioned"


@pytest.mark.parametrize(
    ("options", "connection", "expected"),
    [
        ({}, "http", [LAX]),
        ({}, "https", [SECURE, COPY]),
        ({}, "wss", [SECURE, COPY]),
        ({}, "https to a proxy", [LAX, COPY]),
        ({"secure": True}, "http", [SECURE, COPY]),
        ({"secure": False}, "https to a proxy", [LAX]),
        ({"secure": False}, "https", [LAX]),
        ({"same_site": "None"}, "http", [SECURE, COPY]),
        ({"same_site": "lax"}, "https", [f"{LAX}; Secure"]),
        ({"partitioned": False}, "https", [SECURE]),
        ({"cookie": "__host-sid"}, "http", [f"__host-{SECURE}", f"__host-{COPY}"]),
        (
            {"path": "/app", "domain": ".example.com", "max_age_s": 60.0, "same_site": "STRICT"},
            "http",
            ["sid-worker=ID; Path=/app; Domain=example.com; Max-Age=60; HttpOnly; SameSite=Strict"],
        ),
    ],
)
async def test_the_attributes_of_the_routing_cookie(options, connection, expected):
    sticky = Sticky(**{"cookie": "sid"} | options)
    if connection == "https to a proxy":
        rewritten = await rewrite_headers(sticky, request=[("sec-fetch-site", "same-origin")])
    else:
        rewritten = await rewrite_headers(sticky, scheme=connection)
    assert routing_cookies(rewritten) == expected


async def test_a_routing_cookie_with_a_lifetime_is_renewed_while_it_is_used():
    sticky = Sticky(cookie="sid", max_age_s=60)
    rewritten = await rewrite_headers(sticky, request=[("cookie", ROUTED_HERE)])
    assert rewritten.to_client == [
        f"{cookie}; Path=/; Max-Age=60; HttpOnly; SameSite=Lax"
        for cookie in (RELEASED, ROUTED_HERE)
    ]


FUTURE, PAST = "Fri, 01 Jan 2100 00:00:00 GMT", "Thu, 01 Jan 1970 00:00:01 GMT"
PAGE, ANY = "text/html,*/*", "*/*"  # values of `Accept`


@pytest.mark.parametrize(
    ("accept", "status", "headers"),
    [
        (ANY, 200, {"Cache-Control": "Public, max-age=31536000, immutable"}),
        (PAGE, 200, {"cache-control": "max-age=60", "content-type": "text/html"}),
        (ANY, 200, {"cache-control": 'max-age=0, s-maxage="60"'}),
        (ANY, 200, {"cache-control": 'private="a, no-store, b", max-age=60'}),
        (ANY, 200, {"cache-control": "no-store", "cdn-cache-control": "max-age=60"}),
        (ANY, 200, {"expires": FUTURE}),
        (ANY, 200, {"last-modified": PAST}),
        (ANY, 200, {"content-type": "text/javascript", "cache-control": "no-cache"}),
        (PAGE, 200, {"content-type": "image/png"}),
        (ANY, 304, {"etag": '"1"'}),
        (ANY, 404, {"content-type": "text/html"}),
        (ANY, 502, {}),
    ],
)
async def test_a_response_for_all_clients_is_left_unchanged(accept, status, headers):
    exchange = {"request": [("accept", accept)], "response": headers.items(), "status": status}
    for method in ("GET", "HEAD"):
        rewritten = await rewrite_headers(BY_COOKIE, method=method, **exchange)
        assert rewritten.to_client == list(headers.values())
    assert routing_cookies(await rewrite_headers(BY_COOKIE, method="POST", **exchange)) == [LAX]


@pytest.mark.parametrize(
    ("accept", "status", "headers", "cache_control"),
    [
        (ANY, 200, {}, "private"),
        (ANY, 200, {"etag": '"1"', "content-type": "application/json"}, "private"),
        (ANY, 200, {"Cache-Control": "no-cache"}, "no-cache, private"),
        (ANY, 200, {"cache-control": "max-age=0", "expires": FUTURE}, "max-age=0, private"),
        (ANY, 200, {"cache-control": "private, max-age=60"}, "private, max-age=60"),
        (ANY, 200, {"cache-control": "no-store", "content-type": "image/png"}, "no-store"),
        (ANY, 200, {"expires": PAST}, "private"),
        (ANY, 200, {"expires": "0"}, "private"),
        (ANY, 200, {"expires": "Fri, 01 Jan 99999999999 00:00:00 GMT"}, "private"),
        (PAGE, 200, {"last-modified": PAST, "content-type": "text/html"}, "private"),
        (PAGE, 304, {"etag": '"1"'}, "private"),
        (PAGE, 302, {"location": "/"}, "private"),
    ],
)
async def test_no_shared_cache_may_store_the_routing_cookie(accept, status, headers, cache_control):
    rewritten = await rewrite_headers(
        BY_COOKIE,
        method="GET",
        request=[("accept", accept)],
        response=headers.items(),
        status=status,
    )
    assert routing_cookies(rewritten) == [LAX]
    others = [value for name, value in headers.items() if name.lower() != "cache-control"]
    assert sorted(rewritten.to_client[:-2]) == sorted([*others, cache_control])


@pytest.mark.parametrize(
    ("same_site", "method", "headers", "is_set"),
    [
        (None, "POST", {"origin": "http://other.test"}, False),
        (None, "POST", {"sec-fetch-site": "cross-site"}, False),
        (None, "POST", {"origin": "http://app.test:81"}, True),
        (None, "POST", {"origin": "http://other.test", "accept": ANY}, True),
        (None, "POST", {"origin": "http://other.test", "cookie": f"sid=w{TAG}~1"}, True),
        (None, "GET", {"sec-fetch-site": "cross-site"}, True),
        ("none", "POST", {"sec-fetch-site": "cross-site"}, True),
        ("strict", "GET", {"referer": "http://other.test/app.test"}, False),
        ("strict", "GET", {}, True),
    ],
)
async def test_a_cookie_that_the_browser_withheld_is_not_replaced(
    same_site, method, headers, is_set
):
    request = {"host": "app.test:80", "accept": PAGE} | headers
    sticky = Sticky(cookie="sid", same_site=same_site)
    rewritten = await rewrite_headers(sticky, method=method, request=request.items())
    assert bool(routing_cookies(rewritten)) == is_set


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"path": "app"}, "`path` must be"),
        ({"path": "/; Secure"}, "`path` must be"),
        ({"domain": "https://example.com"}, "`domain` must be"),
        ({"domain": "example.com\n"}, "`domain` must be"),
        ({"max_age_s": 0}, "`max_age_s` must be"),
        ({"max_age_s": "60"}, "`max_age_s` must be"),
        ({"secure": "false"}, "`secure` must be"),
        ({"partitioned": "no"}, "`partitioned` must be"),
        ({"same_site": "loose"}, "`same_site` must be"),
        ({"same_site": "none", "secure": False}, "need `secure`"),
        ({"cookie": "__Secure-sid", "secure": False}, "need `secure`"),
        ({"cookie": "__Host-sid", "path": "/app"}, "no `domain` or `path`"),
    ],
)
def test_attributes_that_browsers_would_refuse_are_explained(options, message):
    with pytest.raises(ValueError, match=message):
        Sticky(**{"cookie": "sid"} | options)


def test_wrong_options_are_explained():
    for options in ({}, {"cookie": "a", "header": "b"}):
        with pytest.raises(TypeError, match="either `cookie` or `header`"):
            Sticky(**options)
    with pytest.raises(TypeError, match="`secure` needs `cookie`"):
        Sticky(header="a", secure=True)
    for name in ("", "a b", "a=b", "é", 7):
        with pytest.raises(ValueError, match="needs a name"):
            Sticky(cookie=name)

    def state(_shard):
        yield

    for options in ({"shard_count": 4}, {"state": state}):
        with pytest.raises(ValueError, match="not shards"):
            ShardMiddleware(None, namespace="n", key=BY_COOKIE, **options)
