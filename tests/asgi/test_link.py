"""Links, over which one ASGI worker forwards requests to another.

A link is one WebSocket that carries the frames of many requests in batches. It is *busy* if it sent
a batch within `_BUSY_S`, and then waits one loop iteration to collect more frames.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
`workers[NAME]` is the middleware's internal `Worker`.
"""

import asyncio
import hashlib
import math

import msgspec
import pytest

from shard_coordinator._support.callbacks import cancel_tasks
from shard_coordinator.asgi import link as link_module
from shard_coordinator.asgi.link import Link
from tests.asgi.workers import WebWorkers
from tests.waiting import until


class RecordingSocket:
    """A WebSocket that records the payloads of each batch sent, and never receives anything."""

    def __init__(self):
        self.batches = []
        self.receive = asyncio.Event().wait

    async def send_bytes(self, data):
        frames = msgspec.msgpack.decode(data)
        self.batches.append([payload for _request_number, _kind, payload in frames])


@pytest.mark.parametrize(
    ("busy_s", "batches"),
    [(0.0, [["a"], ["b"], ["c"]]), (math.inf, [["a"], ["b", "c"]])],
    ids=["idle", "busy"],
)
async def test_only_a_busy_link_waits_for_the_next_iteration(busy_s, batches, monkeypatch):
    monkeypatch.setattr(link_module, "_BUSY_S", busy_s)
    socket = RecordingSocket()
    link = Link(socket)
    running = asyncio.create_task(link.run())

    # Each `open` sends one request. "b" and "c" are one loop iteration apart.
    link.open("a")
    await until(lambda: socket.batches)
    link.open("b")
    await asyncio.sleep(0)
    link.open("c")
    await until(lambda: socket.batches[-1][-1] == "c")
    await cancel_tasks([running])
    assert socket.batches == batches


@pytest.mark.long
@pytest.mark.parametrize("body", [b"small", b"large" * 100_000], ids=["small", "large"])
async def test_a_request_sent_to_a_worker_that_is_not_the_owner_is_retried_at_the_owner(
    workers: WebWorkers, body, monkeypatch
):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    await workers.start("c")
    sender, non_owner = workers["b"], workers["c"]
    # Wait until b and c know of each other, and c knows the real owner.
    await until(lambda: non_owner.name in sender.router.executors())
    await until(lambda: sender.name in non_owner.router.executors())
    await until(lambda: non_owner.router.owner("x"))
    # Make b send its first attempt to c, as if its routing table were out of date.
    link = await sender.peers.link(sender.router.executors()[non_owner.name].address, sender.name)
    monkeypatch.setattr(sender, "link_to_owner", lambda _: link)
    digest = await workers.post_json("/k/x/digest", via="b", data=body)
    assert digest == hashlib.sha256(body).hexdigest()
    assert link._opened == 1  # only one request was sent to c
    assert workers.events == ["shard started", "digest called"]  # the handler ran once


@pytest.mark.long
async def test_a_request_for_a_known_owner_skips_the_retry_loop(workers: WebWorkers, monkeypatch):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    await workers.get_json("/k/x", via="b")  # opens the link
    await until(lambda: workers["b"].router.owner("x"))
    # `Switchboard.call` is the retry loop. Using it would now raise an error.
    monkeypatch.setattr(workers["b"].switchboard, "call", None)
    assert await workers.who_serves("/k/x", via="b") == "a"


@pytest.mark.long
async def test_a_lost_link_gives_502_without_a_retry(workers: WebWorkers):
    await workers.start("a", owning_key="x")
    await workers.start("b")
    slow = asyncio.create_task(workers.get("/k/x/slow", via="b"))
    await workers.wait_for_event("slow request began")
    # Close the link while it carries the request.
    (link_future,) = workers["b"].peers._links.values()
    await link_future.result()._socket.close()
    assert (await slow).status == 502
    assert await workers.who_serves("/k/x", via="b") == "a"
    assert workers.events == ["shard started", "slow request began"]
