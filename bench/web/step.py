"""Measures how web workers follow one tenant that becomes much busier.

Two deployments behind nginx, one with the middleware and one with nginx's consistent hash, get the
same requests at the same time. The requests block the event loop without computing, so that both
fit on a small machine. Each round starts new workers, and has other tenant names.
"""

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import aiohttp

from bench.cli import create_round_folder
from bench.samples import Samples
from bench.web.deployments import running_pair
from bench.web.sizes import Sizes
from tests.rig.results import percentile
from tests.rig.web_servers import Servers, run_servers

WORKER_COUNT: Final = 6
TENANT_COUNT: Final = 72
REQUEST_S: Final = 0.05
USUAL_LOAD: Final = 0.7 * WORKER_COUNT / TENANT_COUNT
"""The part of one worker's time that each tenant needs before the step."""
RISEN_LOAD: Final = 0.6
SLOW_S: Final = 1.0


class Request(NamedTuple):
    """A request of the schedule. The step is at time 0."""

    due_s: float
    tenant: str


class Response(NamedTuple):
    """The outcome of a request. A latency counts from the time at which it was due."""

    request: Request
    latency_s: float
    worker_pid: int | None
    """None if the request failed."""


async def measure(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Run one step in each round."""
    for seed in range(sizes.rounds):
        requests = sorted(_draw_requests(seed, sizes))
        connector = aiohttp.TCPConnector(limit=0)  # never queue requests in the client
        async with (
            run_servers(create_round_folder(launcher.folder)) as own,  # its node knows no loads
            aiohttp.ClientSession(raise_for_status=True, connector=connector) as http,
        ):
            own.endpoints = launcher.endpoints
            async with running_pair(own, WORKER_COUNT) as pair:
                results = await asyncio.gather(*(_send(http, one.url, requests) for one in pair))
        for column, responses in zip(("Middleware", "nginx's hash"), results, strict=True):
            add_scores(samples, column, responses)


def add_scores(samples: Samples, column: str, responses: Sequence[Response]) -> None:
    """Score the requests that were due after the step. `responses` are in the order of arrival."""
    scored = [one for one in responses if one.request.due_s >= 0.0]
    latencies_s = sorted(one.latency_s for one in scored)
    pids = defaultdict(list)
    for one in scored:
        if one.worker_pid is not None:
            pids[one.request.tenant].append(one.worker_pid)
    slow_count = sum(latency_s > SLOW_S for latency_s in latencies_s)
    samples.add(f"Requests over {SLOW_S:g} s", column, 100 * slow_count / len(scored), "%")
    samples.add("Latency, p99", column, percentile(latencies_s, 0.99), "s")
    samples.add("Failed requests", column, sum(one.worker_pid is None for one in scored))
    samples.add("Moves", column, sum(a != b for seen in pids.values() for a, b in pairwise(seen)))


def _draw_requests(seed: int, sizes: Sizes) -> Iterator[Request]:
    rng = random.Random(seed)
    for number in range(TENANT_COUNT):
        later_load = RISEN_LOAD if number == 0 else USUAL_LOAD
        phases = (-sizes.step_phase_s, 0.0, USUAL_LOAD), (0.0, sizes.step_phase_s, later_load)
        for due_s, end_s, load in phases:
            while (due_s := due_s + rng.expovariate(load / REQUEST_S)) < end_s:
                yield Request(due_s, f"tenant-{seed}-{number}")


async def _send(
    http: aiohttp.ClientSession, url: str, requests: Sequence[Request]
) -> list[Response]:
    responses = []
    step_at = time.monotonic() - requests[0].due_s

    async def send_one(request: Request) -> None:
        try:
            async with http.get(f"{url}/tenants/{request.tenant}?block_s={REQUEST_S}") as response:
                pid = await response.json()
        except aiohttp.ClientError:
            pid = None
        responses.append(Response(request, time.monotonic() - step_at - request.due_s, pid))

    async with asyncio.TaskGroup() as group:
        for request in requests:
            await asyncio.sleep(step_at + request.due_s - time.monotonic())
            group.create_task(send_one(request))
    return responses
