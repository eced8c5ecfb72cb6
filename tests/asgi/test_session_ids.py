"""With `key=Sticky(...)`, the middleware marks each session id with the worker that issued it.

It prefixes the application's session id with `wTAG~`, where the *tag* names the worker, and removes
the prefix from requests. While the application sets no session cookie, the middleware sets its own,
`sid-worker`.

The kit's ASGI middleware can thus send every request of a session to the web worker in which the
session began. `Sticky` names the cookie or header that holds the id.
"""

import asyncio
from typing import NamedTuple

import pytest

from shard_coordinator.asgi import ShardMiddleware, Sticky
from shard_coordinator.asgi.sticky import SessionId

TAG, OTHER_TAG = "0123456789abcdef", "f" * 16
BY_COOKIE, BY_HEADER = Sticky(cookie="sid"), Sticky(header="X-Session")


class Rewritten(NamedTuple):
    tags_in_request: list[str]
    to_application: list[str]  # the values of the request's headers
    to_client: list[str]  # the values of the response's headers


async def rewrite_headers(sticky, *, request=(), response=(), scheme="http") -> Rewritten:
    """Pass the headers of a request and its response through the worker `TAG`."""

    def encode(headers):
        return [(name.encode(), value.encode()) for name, value in headers]

    def values(message):
        return [value.decode() for _, value in message["headers"]]

    scope, sent = {"headers": encode(request), "scheme": scheme}, asyncio.Queue()
    session = SessionId(sticky, scope)
    session.worker = TAG
    # Creating the `SessionId` removed the tags from `scope`. This `send` adds them to a response.
    send = session.tagging(sent.put)
    await send({"type": "http.response.start", "headers": encode(response)})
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
    (set_cookie,) = first.to_client
    assert set_cookie.endswith("; Secure")
    # Other cookies are unchanged, even `xsid`, whose name ends alike and whose value looks tagged.
    cookies = f"a=1; {set_cookie.removesuffix('; Secure')}; xsid=w{TAG}~2"
    assert await rewrite_headers(BY_COOKIE, request=[("cookie", cookies)]) == Rewritten(
        tags_in_request=[TAG],
        to_application=[f"a=1; sid={session_id}; xsid=w{TAG}~2"],
        to_client=[],
    )


@pytest.mark.parametrize("deletion", ["sid=; Max-Age=0", 'sid=""; Max-Age=0'])
async def test_deleting_the_session_cookie_also_deletes_that_of_the_middleware(deletion):
    rewritten = await rewrite_headers(
        BY_COOKIE,
        request=[("cookie", f"sid=w{TAG}~1; sid-worker=w{TAG}~2")],
        response=[("set-cookie", deletion)],
    )
    assert rewritten.to_application == ["sid=1"]
    assert rewritten.to_client == [
        deletion,
        "sid-worker=; Max-Age=0; Path=/; HttpOnly; SameSite=Lax",
    ]


async def test_the_middleware_sets_a_cookie_of_its_own_and_hides_it_from_the_application():
    first = await rewrite_headers(BY_COOKIE, scheme="https")
    (set_cookie,) = first.to_client
    assert set_cookie.startswith(f"sid-worker=w{TAG}~")
    assert set_cookie.endswith("SameSite=None; Secure")
    cookie, _, _attributes = set_cookie.partition(";")
    second = await rewrite_headers(BY_COOKIE, request=[("cookie", cookie)])
    assert second == Rewritten(tags_in_request=[TAG], to_application=[], to_client=[])


def test_wrong_options_are_explained():
    for options in ({}, {"cookie": "a", "header": "b"}):
        with pytest.raises(TypeError, match="either `cookie` or `header`"):
            Sticky(**options)
    for name in ("", "a b", "a=b", "é", 7):
        with pytest.raises(ValueError, match="needs a name"):
            Sticky(cookie=name)

    def state(_shard):
        yield

    for options in ({"shard_count": 4}, {"state": state}):
        with pytest.raises(ValueError, match="not shards"):
            ShardMiddleware(None, namespace="n", key=BY_COOKIE, **options)
