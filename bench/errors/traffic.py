"""Sends requests at a fixed rate, whether or not earlier ones were answered, and scores them."""

import asyncio
import contextlib
import itertools
import random
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import aiohttp
import msgspec

from bench.errors.site import HOSTS
from tests.rig.web_servers import WAIT_S

REQUESTS_PER_S: Final = 20
TIMEOUT_S: Final = 5.0
KEYS_PER_HOST: Final = 10
_CANDIDATE_KEYS: Final = tuple(f"key-{number}" for number in range(100))


class Reply(msgspec.Struct, frozen=True):
    """The body of a successful response."""

    host: str
    copy_id: str
    """Names the object in which the worker keeps the key."""
    at: float
    """When the worker used that object."""


class Request(NamedTuple):
    key: str
    due_s: float
    reply: Reply | None
    """None unless it got status 200 within `TIMEOUT_S`."""


def shuffled_passes(keys: Sequence[str]) -> Iterator[str]:
    """Yield all keys again and again, each time in another order. Every run has the same orders.

    A fixed order would keep step with the proxy's round robin. Each key would then always arrive
    at the same host, and a frozen host might get no requests for the keys of the others.
    """
    rng = random.Random(0)
    while True:
        yield from rng.sample(keys, len(keys))


async def send_requests(url: str, keys: Sequence[str], count: int) -> list[Request]:
    """Request the keys equally often, each time on a new connection. Nothing is retried."""
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(url, connector=connector, raise_for_status=True) as http:

        async def send(key: str, due_s: float) -> Request:
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with asyncio.timeout(TIMEOUT_S), http.post(f"/count/{key}") as response:
                    reply = msgspec.json.decode(await response.read(), type=Reply)
                    return Request(key, due_s, reply)
            return Request(key, due_s, None)

        began_at, tasks = time.monotonic(), []
        async with asyncio.TaskGroup() as group:
            for number, key in enumerate(itertools.islice(shuffled_passes(keys), count)):
                due_s = number / REQUESTS_PER_S
                await asyncio.sleep(began_at + due_s - time.monotonic())
                tasks.append(group.create_task(send(key, due_s)))
    return [task.result() for task in tasks]


async def choose_keys(url: str) -> dict[str, str]:
    """Wait until the site has settled, and return equally many keys of each host, with that host.

    An incident of one host thus concerns the same share of the requests in every system.
    """
    async with asyncio.timeout(2 * WAIT_S):
        while True:
            requests = await send_requests(url, _CANDIDATE_KEYS, len(_CANDIDATE_KEYS))
            host_by_key = even_keys(_host_by_key(requests))
            if not host_by_key:
                continue
            repeated = await send_requests(url, list(host_by_key), len(host_by_key))
            if _host_by_key(repeated) == host_by_key:
                return host_by_key


def _host_by_key(requests: Iterable[Request]) -> dict[str, str]:
    return {request.key: request.reply.host for request in requests if request.reply}


def even_keys(host_by_key: Mapping[str, str]) -> dict[str, str]:
    """Take `KEYS_PER_HOST` keys from the hosts in turn. Return none if a host has too few."""
    key_lists = [[key for key in host_by_key if host_by_key[key] == host] for host in HOSTS]
    if min(map(len, key_lists)) < KEYS_PER_HOST:
        return {}
    chosen = (keys[index] for index in range(KEYS_PER_HOST) for keys in key_lists)
    return {key: host_by_key[key] for key in chosen}


def failed_percent(requests: Iterable[Request], keys: Collection[str]) -> float:
    """Return the failed share of the requests for these keys."""
    failures = [request.reply is None for request in requests if request.key in keys]
    return round(100 * sum(failures) / len(failures), 1)


def count_keys_with_two_owners(requests: Iterable[Request]) -> int:
    """Count the keys of which one copy was used both before and after another."""
    replies_by_key = defaultdict(list)
    for request in requests:
        if request.reply is not None:
            replies_by_key[request.key].append(request.reply)
    count = 0
    for replies in replies_by_key.values():
        copy_ids = [reply.copy_id for reply in sorted(replies, key=lambda reply: reply.at)]
        turns = [copy_id for copy_id, _ in itertools.groupby(copy_ids)]
        count += len(turns) > len(set(turns))
    return count
