"""Links, over which one ASGI worker forwards requests to another.

A link is one WebSocket that carries the frames of many requests in batches. It is *busy* if it sent
a batch within `_BUSY_S`, and then waits one loop iteration to collect more frames. The `pair`
fixture runs the workers a and b, of which a owns the key "x".

Worker c joins as the executor "c-0", and likewise for the others. `workers.get_json("/k/x",
via=worker)` requests the key "x" through that worker; the response names the worker that served it.
The `digest` route returns the SHA-256 of the request body. `workers.events` records each shard's
"shard started" and each "digest" call.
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
        self.batches.append([payload for _, _, payload in msgspec.msgpack.decode(data)])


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
    await workers.start("a", owning="x")
    await workers.start("b")
    await workers.start("c")
    sender, non_owner = workers["b"], workers["c"]
    await until(
        lambda: "c-0" in sender.router.executors() and "b-0" in non_owner.router.executors()
    )
    await until(lambda: non_owner.router.owner("x"))
    # Make b send its first attempt to c, as if its routing table were out of date.
    link = await sender.peers.link(sender.router.executors()["c-0"].address, sender.name)
    monkeypatch.setattr(sender, "link_to_owner", lambda _: link)
    async with workers.http.post(workers.url("/k/x/digest", via="b"), data=body) as response:
        assert await response.json() == hashlib.sha256(body).hexdigest()
    assert link._opened == 1  # only one request was sent to c
    assert workers.events == ["shard started", "digest"]  # the handler ran once


@pytest.mark.long
async def test_a_request_for_a_known_owner_skips_the_retry_loop(workers: WebWorkers, monkeypatch):
    await workers.start("a", owning="x")
    await workers.start("b")
    await workers.get_json("/k/x", via="b")  # opens the link
    await until(lambda: workers["b"].router.owner("x"))
    # `Switchboard.call` is the retry loop. Using it would now raise an error.
    monkeypatch.setattr(workers["b"].switchboard, "call", None)
    assert await workers.who_serves("/k/x", via="b") == "a"
