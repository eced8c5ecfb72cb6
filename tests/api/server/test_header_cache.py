"""The header cache yields exactly the requests that aiohttp's parser would.

`InterceptingParser` skips parsing when a request's header repeats the previous one on its
connection, apart from `Content-Length`. Each test feeds the same socket reads to it and to
aiohttp's plain parser, and compares the results.
"""

import asyncio
import random
import re
from itertools import pairwise
from typing import Any, NamedTuple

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


class ParseResult(NamedTuple):
    requests: list[tuple[str, list[str], bytes]]
    """The path, the Authorization headers and the body of each request."""
    failed_read: int | None
    """The index of the read at which the parser raised an error."""


def parse_reads(reads: list[bytes], *, is_intercepted: bool) -> tuple[ParseResult, int]:
    """Return what was parsed from the reads, and how many requests skipped aiohttp's parser."""
    seen: list[tuple[Any, Payload]] = []

    def take_if_complete(message: Any, payload: Payload) -> bool:
        """Stand in for the fast path, which takes requests out of the parser's result."""
        if payload.is_eof():
            seen.append((message, payload))
        return payload.is_eof()

    # This handler only supplies aiohttp's parser. Its server never gets a request.
    handler = web.RequestHandler(web.Server(asyncio.sleep), loop=asyncio.get_running_loop())
    parser = (
        InterceptingParser(handler._parser, take_if_complete) if is_intercepted else handler._parser
    )
    failed_read = None
    for number, data in enumerate(reads):
        try:
            messages, _is_upgraded, _rest = parser.feed_data(data)
            seen.extend(messages)
        except HttpProcessingError:
            failed_read = number
            break
    handler.force_close()
    requests = [
        (message.path, message.headers.getall("Authorization", []), payload.read_nowait())
        for message, payload in seen
    ]
    cache_hits = sum(isinstance(payload, RepeatedRequest) for _, payload in seen)
    return ParseResult(requests, failed_read), cache_hits


@pytest.mark.parametrize(
    ("reads", "cache_hits"),
    [
        pytest.param(
            [post_request(b"1"), post_request(b"2" * 10), post_request(b"3" * 100)],
            2,
            id="only the length differs",
        ),
        pytest.param(
            [post_request(b"1"), post_request(b"2", token=b"b"), post_request(b"3", token=b"b")],
            1,
            id="another token",
        ),
        pytest.param(
            [post_request(b"1") + b"GET /other HTTP/1.1\r\nX: ", post_request(b"2")],
            0,
            id="request text inside an unfinished header",
        ),
        pytest.param(
            [
                post_request(b"1"),
                post_request(b"", length=b"%d" % len(post_request(b"2"))),
                post_request(b"2"),
            ],
            0,
            id="request text inside a body",
        ),
        pytest.param(
            [post_request(b"1"), post_request(b"2") + post_request(b"3")],
            0,
            id="two requests in one read",
        ),
        pytest.param([post_request(b"1"), post_request(b"")], 0, id="no body"),
        pytest.param([post_request(b"1"), post_request(b"2", length=b"+1")], 0, id="signed length"),
        pytest.param(
            [post_request(b"1"), post_request(b"2", length=b"1\r\nTransfer-Encoding: chunked")],
            0,
            id="header smuggled into the length",
        ),
        pytest.param([post_request(b"1"), post_request(b"2" * READ_BYTES_MAX)], 0, id="large body"),
        pytest.param([post_request(b"1", token=b"a" * HEADER_BYTES_MAX)] * 2, 0, id="large header"),
    ],
)
async def test_only_an_exact_repetition_skips_the_parser(reads: list[bytes], cache_hits: int):
    expected, _ = parse_reads(reads, is_intercepted=False)
    assert parse_reads(reads, is_intercepted=True) == (expected, cache_hits)


def random_reads(rng: random.Random) -> list[bytes]:
    """Return eight requests, cut into reads. Some bodies look like requests or headers."""
    bodies = [b"1", b"22" * 9, b"\r\n\r\n", post_request(b"inner"), b"\r\nAuthorization: a\r\n\r\n"]
    true_length, false_lengths = b"", [b"1", b"018", b"75"]
    lengths = rng.choices([true_length, *false_lengths], weights=[30, 1, 1, 1], k=8)
    stream = b"".join(post_request(rng.choice(bodies), length) for length in lengths)
    # Cut seven times where a request seems to begin, and twice anywhere.
    starts = [match.start() for match in re.finditer(b"POST", stream)]
    cuts = {0, len(stream), *rng.sample(starts, 7), *rng.sample(range(len(stream)), 2)}
    return [stream[first:last] for first, last in pairwise(sorted(cuts))]


async def test_split_and_nested_requests_match_the_parser():
    rng, total_cache_hits = random.Random(1), 0
    for _ in range(2_000):
        reads = random_reads(rng)
        expected, _ = parse_reads(reads, is_intercepted=False)
        parsed, cache_hits = parse_reads(reads, is_intercepted=True)
        assert parsed == expected, reads
        total_cache_hits += cache_hits
    assert total_cache_hits > 500  # the random streams did exercise the cache
