"""Fuzz targets for the parts of HTTP requests that a web worker or a node reads."""

import contextlib
import functools
import json
import re
from typing import Any, Final
from urllib.parse import parse_qs, quote

import msgspec
import starlette.requests

from coordinator.api.http import cursor, query
from coordinator.api.http.encoding import JSON, MSGPACK
from coordinator.api.http.problems import ApiError
from coordinator.api.routes import ROUTES
from coordinator.core.model.shard import key_error
from shard_coordinator._support.parsing.keys import is_valid_key
from shard_coordinator.asgi.keys import (
    BodyTooLargeError,
    Request,
    is_clients_fault,
    key_reader,
    read_key_async,
)
from shard_coordinator.asgi.sessions.ids import SessionReader
from shard_coordinator.asgi.sessions.sticky import Sticky
from tests.fuzz.target import Target, lines_of, run, text_of
from tests.fuzz.targets import split_into_reads

BODY_BYTES_MAX: Final = 2048
TAG: Final = "0123456789abcdef"
BY_COOKIE: Final = SessionReader(Sticky(cookie="sid"), "n")
BY_HEADER: Final = SessionReader(Sticky(header="X-Session"), "n")
WITH_BODIES: Final = sorted(
    {route.body: route for route in ROUTES if route.body}.values(), key=lambda one: one.operation_id
)


def headers_in(line: bytes) -> list[tuple[bytes, bytes]]:
    """Read `name:value|name:value` as a server passes headers on."""
    fields = (field.partition(b":") for field in line.replace(b"\r", b"").split(b"|"))
    return [(name.lower(), value.strip()) for name, _, value in fields]


def fuzz_key_in_head(data: bytes) -> None:
    """A key function must read the same path, query, cookies and headers as Starlette."""
    path, query_string, cookie, others = lines_of(data, 4)
    headers = [(b"cookie", cookie), *(one for one in headers_in(others) if one[0] != b"cookie")]
    scope = {
        "type": "http",
        "path": text_of(path),
        "query_string": query_string,
        "headers": headers,
    }
    ours, theirs = Request(scope), starlette.requests.Request(scope)
    assert ours.query_params == dict(theirs.query_params)
    assert {**ours.cookies, "": ""} == {**theirs.cookies, "": ""}  # ignore those without a name
    for name in theirs.headers:
        if name.isascii():
            assert ours.headers[name.upper()] == theirs.headers[name]
    parts = ours.path.split("/")
    is_match = parts[:2] == ["", "rooms"] and len(parts) > 2 and parts[2]
    assert key_reader("/rooms/{room}")(scope) == (parts[2] if is_match else None)
    assert is_valid_key(ours.path) == (not key_error(ours.path))


async def key_in_json(request: Request) -> Any:
    return (await request.json(BODY_BYTES_MAX))["user"]


async def key_in_form(request: Request) -> Any:
    return parse_qs((await request.body(BODY_BYTES_MAX)).decode())["user"][0]


def fuzz_key_in_body(data: bytes) -> None:
    """A body gives a key, 400 or 413. With a key, the application still gets the whole body."""
    body = data[1:]

    async def read(function: Any) -> str | None:
        messages = [{"body": chunk, "more_body": True} for chunk in split_into_reads(data)] + [{}]

        async def from_client() -> dict[str, Any]:
            return {"type": "http.request", **messages.pop(0)}

        try:
            key, receive = await read_key_async(
                function, {"type": "http", "headers": []}, from_client
            )
        except BodyTooLargeError:
            assert len(body) > BODY_BYTES_MAX
            return None
        except Exception as error:
            if is_clients_fault(error):
                return None
            raise
        message = await receive()
        assert (message["body"], message["more_body"]) == (body, False)
        assert len(body) <= BODY_BYTES_MAX
        return key

    run(read(key_in_form))
    expected = None
    with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
        user = json.loads(body)["user"]
        expected = str(user) if type(user) in {str, int} and len(body) <= BODY_BYTES_MAX else None
    assert run(read(key_in_json)) == expected


def exchange(reader: SessionReader, request: list, response: list) -> tuple[Any, list, list]:
    """Return the session, and the headers that the application and the client get."""
    scope = {"type": "http", "method": "GET", "scheme": "http", "headers": request}
    session, sent = reader.take_session(scope), []
    session.worker = TAG

    async def send(message: dict[str, Any]) -> None:
        sent.extend(message["headers"])

    start = {"type": "http.response.start", "status": 200, "headers": response}
    with contextlib.suppress(StopIteration):  # it never waits, so it needs no event loop
        session.tagging(send)(start).send(None)
    return session, scope["headers"], sent


def cookies_in(headers: list) -> list[tuple[bytes, bytes]]:
    parts = b";".join(value for name, value in headers if name == b"cookie").split(b";")
    pairs = (part.partition(b"=") for part in parts if part.strip())
    return [(name.strip(), value.strip()) for name, _, value in pairs]


def fuzz_sticky(data: bytes) -> None:
    """The lines are an id, the request's headers and the response's headers."""
    session_id, request_line, response_line = lines_of(data, 3)
    request, response = headers_in(request_line), headers_in(response_line)
    session, seen, sent = exchange(BY_COOKIE, request, response)
    assert len(session.tags) <= 8
    assert all(re.fullmatch("[0-9a-f]{16}", tag) for tag in session.tags)
    own = re.compile(rb"sid-worker(-[0-9a-f]{8})?(-partitioned)?")
    assert [one for one in cookies_in(seen) if one[0] != b"sid"] == [
        one for one in cookies_in(request) if one[0] != b"sid" and not own.fullmatch(one[0])
    ]
    assert [one for one in seen if one[0] != b"cookie"] == [
        one for one in request if one[0] != b"cookie"
    ]
    for name, value in sent[len(response) :]:
        if name == b"set-cookie" and (name, value) not in response and b"-worker" in value[:10]:
            assert value.split(b"; ")[1] == b"Path=/", "the client chose an attribute"
            assert exchange(BY_COOKIE, [(b"cookie", value.split(b";")[0])], [])[0].tags == [TAG]

    # The application gets back the id that it has set, on the same worker.
    session_id = session_id.partition(b";")[0].strip()[:1000]
    tags = [] if session_id in {b"", b'""'} else [TAG]
    cookie = b"sid=" + session_id
    _, _, sent = exchange(BY_COOKIE, [], [(b"set-cookie", cookie + b"; Path=/")])
    session, seen, _ = exchange(BY_COOKIE, [(b"cookie", sent[0][1].split(b";")[0])], [])
    assert (session.tags, seen) == (tags, [(b"cookie", cookie)])
    _, _, sent = exchange(BY_HEADER, [], [(b"x-session", session_id)])
    session, seen, _ = exchange(BY_HEADER, sent, [])
    assert (session.tags, seen) == (tags, [(b"x-session", session_id)])


@contextlib.contextmanager
def may_be_refused() -> Any:
    """Allow only the error that becomes a 4xx response."""
    try:
        yield
    except ApiError as error:
        problem = json.loads(error.encode(request_id="r", leader=None))
        assert problem["status"] in {415, 422}


@functools.cache
def decoder(number: int) -> Any:
    return WITH_BODIES[number % len(WITH_BODIES)].make_decoder()


def fuzz_api_body(data: bytes) -> None:
    """The first byte chooses a route. A body is refused, or means the same when sent again."""
    decode = decoder(data[0] if data else 0)
    for media, encode in ((JSON, msgspec.json.encode), (MSGPACK, msgspec.msgpack.encode)):
        record = None
        with may_be_refused():
            record = decode({"Content-Type": media}, data[1:])
        if record is not None and data[1:]:
            again = encode(record)
            assert encode(decode({"Content-Type": media}, again)) == again


def fuzz_api_parameter(data: bytes) -> None:
    """Use the input as each kind of path variable and query parameter."""
    text = text_of(data)
    for parse in (
        query.namespace_name,
        query.executor_id,
        lambda text: query.shard_key(query.raw_segment(f"/{text}", 0)),
        lambda text: query.wait_s({"wait": text}),
        lambda text: query.instant_ms(text, "since"),
        lambda text: query.idempotency_key({"Idempotency-Key": text}),
    ):
        with may_be_refused():
            parse(text)
    if not key_error(text):
        assert query.raw_segment(f"/{quote(text, safe='')}/owner", 0) == text
    if (position := cursor.parse(text)) is not None:
        assert cursor.parse(str(position)) == position
        assert 0 <= position.revision <= cursor.REVISION_MAX


def example(kind: msgspec.inspect.Type) -> Any:
    """Return a value of the type, with all its fields."""
    types = msgspec.inspect
    match kind:
        case types.StructType():
            values = {field.encode_name: example(field.type) for field in kind.fields}
            return [*values.values()] if kind.array_like else values
        case types.Metadata():
            return example(kind.type)
        case types.UnionType():
            return example(kind.types[0])
        case types.DictType():
            return {"a": example(kind.value_type)}
        case types.TupleType():
            return [*map(example, kind.item_types)]
        case types.CollectionType():
            return [example(kind.item_type)]
        case types.EnumType():
            return next(iter(kind.cls)).value
        case types.LiteralType():
            return kind.values[0]
        case types.IntType() | types.FloatType():
            return kind.ge or 1
    return {types.BoolType: True, types.StrType: "a"}.get(type(kind), {})


def api_bodies() -> list[bytes]:
    seeds = []
    for number, route in enumerate(WITH_BODIES):
        body = example(msgspec.inspect.type_info(route.body))
        seeds.append(bytes([number]) + msgspec.json.encode(body))
        if route.has_msgpack:
            seeds.append(bytes([number]) + msgspec.msgpack.encode(body))
    return seeds


TARGETS: Final = {
    "key_in_head": Target(
        fuzz_key_in_head,
        ("shard_coordinator.asgi.keys", "urllib.parse", "http.cookies"),
        [
            b'/rooms/a/b\nuser=%C3%A4&user=b+c&x\nuser="a\\073\\"b"; x = 2\nx-user:a|x-user:b',
            b"/rooms/\xc3\xa4\n\na=1; a=2\n",
        ],
    ),
    "key_in_body": Target(
        fuzz_key_in_body,
        ("shard_coordinator.asgi.keys", "json"),
        [
            b'\x03{"user": "a\\u00e4", "x": [1.5, NaN, {"y": null}]}',
            b'\xff{"user": 7}',
            b'\xff{"user": [true]}',
            b"\xff" + '{"user": "a"}'.encode("utf-16"),
            b"\x07user=a%20b&x=1",
            b"\xff" + b"[" * (BODY_BYTES_MAX + 1),
        ],
    ),
    "sticky": Target(
        fuzz_sticky,
        ("shard_coordinator.asgi.sessions", "email._parseaddr"),
        [
            b'"id"\ncookie:a=1; sid="w%s~id"; sid-worker=w%s~r; sid-worker-00000000=x\n'
            b"set-cookie:sid=new; Path=/|cache-control:no-cache" % (TAG.encode(), TAG.encode()),
            b"w%s~id\naccept:text/html|sec-fetch-site:cross-site\n"
            b'cache-control:private="a,b", max-age=0|content-type:text/html' % TAG.encode(),
            b"id\norigin:http://a:1|host:b\nexpires:Thu, 01 Dec 1994 16:00:00 GMT",
        ],
    ),
    "api_body": Target(
        fuzz_api_body, ("coordinator.api.http.encoding", "coordinator.api.schemas"), api_bodies()
    ),
    "api_parameter": Target(
        fuzz_api_parameter,
        ("coordinator.api.http.query", "coordinator.api.http.cursor"),
        [
            b"name-1",
            "ä/%".encode(),
            b"a%2F%C3%A4",
            b"1.5ms",
            b"9999-12-31T23:59:59.999999999Z",
            b"cluster:17",
        ],
    ),
}
