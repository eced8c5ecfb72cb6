"""The header cache yields exactly the requests that aiohttp's parser would.

`InterceptingParser` skips parsing when a request's header repeats the previous one on its
connection, apart from `Content-Length`. Each test feeds the same socket reads to it and to
aiohttp's plain parser, and compares the results.
"""

import asyncio
import random
from itertools import pairwise
from typing import Any

import pytest
from aiohttp import web
from aiohttp.http import HttpProcessingError

from coordinator.api.server.aiohttp_internals import InterceptingParser
from coordinator.api.server.header_cache import (
    HEADER_BYTES_MAX,
    READ_BYTES_MAX,
    Payload,
    RepeatedRequest,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")


def post_request(body: bytes, length: bytes = b"", token: bytes = b"a") -> bytes:
    """Return the bytes of a POST request. `length` overrides its true `Content-Length`."""
    length = length or b"%d" % len(body)
    header = b"POST /beat HTTP/1.1\r\nHost: h\r\nContent-Length: %s\r\nAuthorization: %s\r\n\r\n"
    return header % (length, token) + body


def parse_reads(reads: list[bytes], *, is_intercepted: bool) -> tuple[list[object], int]:
    """Return what was parsed from the reads, and how many requests skipped the parser.

    The list has the index of the read that failed, if any, and then each request's path,
    authorization headers and body.
    """
    seen: list[tuple[Any, Payload]] = []

    def take_if_complete(message: Any, payload: Payload) -> bool:
        if payload.is_eof():
            seen.append((message, payload))
        return payload.is_eof()

    handler = web.RequestHandler(web.Server(asyncio.sleep), loop=asyncio.get_running_loop())
    parser = (
        InterceptingParser(handler._parser, take_if_complete) if is_intercepted else handler._parser
    )
    parsed: list[object] = []
    for number, data in enumerate(reads):
        try:
            seen.extend(parser.feed_data(data)[0])
        except HttpProcessingError:
            parsed.append(number)
            break
    handler.force_close()
    parsed += [
        (message.path, message.headers.getall("Authorization", []), payload.read_nowait())
        for message, payload in seen
    ]
    return parsed, sum(isinstance(payload, RepeatedRequest) for _, payload in seen)


@pytest.mark.parametrize(
    ("reads", "cache_hits"),
    [
        ([post_request(b"1"), post_request(b"2" * 10), post_request(b"3" * 100)], 2),
        ([post_request(b"1"), post_request(b"2", token=b"b"), post_request(b"3", token=b"b")], 1),
        ([post_request(b"1") + b"GET /other HTTP/1.1\r\nX: ", post_request(b"2")], 0),
        (
            [
                post_request(b"1"),
                post_request(b"", length=b"%d" % len(post_request(b"2"))),
                post_request(b"2"),
            ],
            0,
        ),
        ([post_request(b"1"), post_request(b"2") + post_request(b"3")], 0),
        ([post_request(b"1"), post_request(b"")], 0),
        ([post_request(b"1"), post_request(b"2", length=b"+1")], 0),
        ([post_request(b"1"), post_request(b"2", length=b"1\r\nTransfer-Encoding: chunked")], 0),
        ([post_request(b"1"), post_request(b"2" * READ_BYTES_MAX)], 0),
        ([post_request(b"1", token=b"a" * HEADER_BYTES_MAX)] * 2, 0),
    ],
    ids=[
        "only the length differs",
        "another token",
        "request text inside an unfinished header",
        "request text inside a body",
        "two requests in one read",
        "no body",
        "signed length",
        "header smuggled into the length",
        "large body",
        "large header",
    ],
)
async def test_only_an_exact_repetition_skips_the_parser(reads: list[bytes], cache_hits: int):
    expected, _ = parse_reads(reads, is_intercepted=False)
    assert parse_reads(reads, is_intercepted=True) == (expected, cache_hits)


async def test_split_and_nested_requests_match_the_parser():
    rng, cache_hits = random.Random(1), 0
    bodies = [b"1", b"22" * 9, b"\r\n\r\n", post_request(b"inner"), b"\r\nAuthorization: a\r\n\r\n"]
    for _ in range(2_000):
        # Eight requests, a few with a false length. Most reads begin at the start of a request.
        lengths = rng.choices([b"", b"1", b"018", b"75"], weights=[30, 1, 1, 1], k=8)
        stream = b"".join(post_request(rng.choice(bodies), length) for length in lengths)
        starts = [at for at in range(len(stream)) if stream.startswith(b"POST", at)]
        cuts = {0, len(stream), *rng.sample(starts, 7), *rng.sample(range(len(stream)), 2)}
        reads = [stream[first:last] for first, last in pairwise(sorted(cuts))]
        parsed, count = parse_reads(reads, is_intercepted=True)
        assert parsed == parse_reads(reads, is_intercepted=False)[0], reads
        cache_hits += count
    assert cache_hits > 500  # the random streams did exercise the cache
