"""Times requests for keys that are new, and for warm keys, whose shards are already running.

Each measurement runs on the three counters of `bench.web.apps` in turn: "sharded" (the middleware),
"redis" and "bare".

In "bare", each worker counts separately, so its counts are wrong and are not checked. For the
others, `check_counts` raises unless each key's responses count 1, 2, 3 and so on.
"""

import asyncio
import random
import statistics
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from bench.web.callers import Caller, Response, check_counts
from bench.web.parts import Measurement, Measurements, Sizes
from bench.web.servers import AppServer, running_counters
from tests.rig.cpu import cpu_s
from tests.rig.web_servers import Servers

CALLERS: Final = 32
WARM_KEYS: Final = 200


@dataclass(frozen=True, slots=True)
class Batch:
    """The responses to a batch of requests, with their rate and cost."""

    responses: list[Response]
    requests_per_s: float
    forwarded_share: float
    """The fraction served by a worker other than the one that received the request."""
    worker_cpu_s: float
    """The CPU time per request, in all workers together."""


async def first_request(launcher: Servers, sizes: Sizes) -> Measurements:
    """Yield the latency of requests for new keys, sent one at a time to the two workers in turn."""
    async with running_counters(launcher) as servers:
        for round_number in range(sizes.rounds):
            for server in servers:
                responses, times_s = [], []
                async with server.connect_callers(2) as callers:
                    for index in range(sizes.first_requests):
                        began_at = time.monotonic()
                        responses.append(
                            await callers[index % 2].count(f"first-{round_number}-{index}")
                        )
                        times_s.append(time.monotonic() - began_at)
                _check_counts_unless_bare(server, responses)
                yield Measurement(
                    "First request for a new key", server.app, statistics.median(times_s), "s"
                )


async def new_keys(launcher: Servers, sizes: Sizes) -> Measurements:
    """Yield the throughput of concurrent callers that use a new key for every request."""
    async with running_counters(launcher) as servers:
        for round_number in range(sizes.rounds):
            keys = [f"new-{round_number}-{index}" for index in range(sizes.new_keys)]
            batches = {}
            for server in servers:
                async with server.connect_callers(CALLERS) as callers:
                    batches[server.app] = await _send_batch(callers, keys)
                    # Untimed: the second counts show that each key kept its state.
                    repeated = await _send_batch(callers, keys)
                _check_counts_unless_bare(
                    server, batches[server.app].responses + repeated.responses
                )
            for measurement in _rates("New keys", batches):
                yield measurement


async def warm_keys(launcher: Servers, sizes: Sizes, *, workers: int) -> Measurements:
    """Yield the throughput and cost of concurrent callers that pick running keys at random."""
    row = f"Warm keys, {workers} workers"
    keys = [f"warm-{workers}-{index}" for index in range(WARM_KEYS)]
    async with running_counters(launcher, workers) as servers:
        responses = {}
        for server in servers:
            async with server.connect_callers(CALLERS) as callers:
                responses[server] = (await _send_batch(callers, keys * 5)).responses  # warm up
        # Throughput varies more than the other figures, so it gets more rounds: 5 instead of 3.
        for _ in range(2 * sizes.rounds - 1):
            batches = {}
            for server in servers:
                async with server.connect_callers(CALLERS) as callers:
                    batches[server.app] = await _send_batch(
                        callers, _random_keys(keys, sizes.warm_s)
                    )
                responses[server] += batches[server.app].responses
                _check_counts_unless_bare(server, responses[server])
            for measurement in _rates(row, batches):
                yield measurement
            for app, batch in batches.items():
                yield Measurement(f"{row}: worker CPU per request", app, batch.worker_cpu_s, "s")
            share = batches["sharded"].forwarded_share
            yield Measurement(f"{row}: requests forwarded", "sharded", 100 * share, "%")


def _random_keys(keys: list[str], seconds: float) -> Iterator[str]:
    rng, ends_at = random.Random(0), time.monotonic() + seconds
    while time.monotonic() < ends_at:
        yield rng.choice(keys)


async def _send_batch(callers: list[Caller], keys: Iterable[str]) -> Batch:
    """Send one request per key, each from the next caller that is free."""
    unsent, responses, forwarded = iter(keys), [], 0

    async def call(caller: Caller) -> None:
        nonlocal forwarded
        for key in unsent:
            response = await caller.count(key)
            responses.append(response)
            forwarded += response.worker != caller.worker

    workers = {caller.worker for caller in callers}
    began_at, before_s = time.monotonic(), cpu_s(workers)
    await asyncio.gather(*map(call, callers))
    took_s, used_s, count = time.monotonic() - began_at, cpu_s(workers) - before_s, len(responses)
    return Batch(responses, count / took_s, forwarded / count, used_s / count)


def _rates(row: str, batches: dict[str, Batch]) -> Iterator[Measurement]:
    """Yield each application's requests per second, and its ratio to that of Redis."""
    for app, batch in batches.items():
        yield Measurement(row, app, batch.requests_per_s, "/s")
        if app != "redis":
            ratio = batch.requests_per_s / batches["redis"].requests_per_s
            yield Measurement(f"{row}, relative to Redis", app, ratio, "")


def _check_counts_unless_bare(server: AppServer, responses: list[Response]) -> None:
    if server.app != "bare":
        check_counts(responses)
