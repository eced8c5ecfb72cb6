"""How long requests and signals may delay the stop of a shard under `ShardMiddleware`.

The stop runs the code after the `yield` of the `state` generator, in which an application saves.
The `workers` fixture runs uvicorn workers in this process, and `events` records each "shard
started" and "shard stopped". `GET /slow` records "slow request began" and then waits, like a long
poll; `POST /digest` is a write. `test_matrix.py` tests exits of real server processes.

A worker cancels a GET that has no response after `POLL_GRACE_S`, and a response of unknown length
after `STREAM_GRACE_S`. `pair` is a `workers` with workers "a" and "b", of which "a" owns the key
"x".

`workers.start("a", ...)` passes its options to the middleware, where `finish_timeout_s` limits how
long a stop waits for requests. `workers.get(path, via=via)` and `workers.get_json(path, via=via)`
send a GET to the worker `via`, by default for `/k/x`, which creates the shard "x".
`workers.begin_handoff("x", to="b")` hands "x" to worker "b". `/stream` never ends, and its client
gets `ClientPayloadError` if it is cut off.
"""

import asyncio
import contextlib
import os
import signal
import socket
import sqlite3

import aiohttp
import pytest
from fastapi import FastAPI

from shard_coordinator.asgi import ShardMiddleware, exchange, worker
from shard_coordinator.asgi.listeners import find_listeners
from shard_coordinator.asgi.signals import ExitSignals
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


@pytest.mark.long
async def test_a_move_ends_long_polls_and_waits_for_writes(workers: WebWorkers, monkeypatch):
    monkeypatch.setattr(exchange, "POLL_GRACE_S", 0.1)
    await workers.start("a", finish_timeout_s=None)
    await workers.get_json("/k/x", via="a")
    await workers.start("b")

    async def slow_body():
        yield b"begin"
        await may_end.wait()

    may_end = asyncio.Event()
    polls = asyncio.gather(*(workers.get("/k/x/slow", via=via) for via in "ab"))
    write = asyncio.ensure_future(
        workers.http.post(workers.url("/k/x/digest", via="b"), data=slow_body())
    )
    await until(
        lambda: workers.events.count("slow request began") == 2 and "digest" in workers.events
    )
    await workers.begin_handoff("x", to="b")
    # The GETs are cancelled after the grace period, but the unfinished POST delays the stop.
    assert [poll.status for poll in await polls] == [504, 504]
    assert "shard stopped" not in workers.events
    may_end.set()
    async with await write as response:
        assert response.status == 200
    assert await workers.who_serves("/k/x", via="a") == "b"


@pytest.mark.long
async def test_endless_responses_of_many_shards_share_one_wait_at_exit(
    workers: WebWorkers, monkeypatch
):
    monkeypatch.setattr(exchange, "STREAM_GRACE_S", 2.0)
    # 60 shards stop two at a time. If each waited 2 s for its stream, the exit would run out of
    # time before all had stopped.
    await workers.start("a", max_concurrent_callbacks=2)  # one wait per stop would take 60 s
    urls = [workers.url(f"/k/{key}/stream?kind=application/x-ndjson", via="a") for key in range(60)]
    streams = await asyncio.gather(*map(workers.http.get, urls))
    await workers.stop("a")  # no signal: the server only closes its socket, as when it recycles
    assert workers.events.count("shard stopped") == 60
    assert workers.events[-1] == "app shut down"  # the application's own lifespan ends last
    for stream in streams:
        with pytest.raises(aiohttp.ClientPayloadError):
            await stream.read()


@pytest.mark.long
async def test_the_last_worker_serves_requests_just_after_the_signal_and_then_fails_fast(
    workers: WebWorkers, monkeypatch
):
    # For this long after an exit signal, the worker keeps its shards and serves requests.
    monkeypatch.setattr(worker, "_LAST_REQUESTS_S", 3.0)
    await workers.start("a", timeout_s=600)
    await workers.get_json("/k/x", via="a")
    workers["a"]._leave()  # as a signal does, before the server closes its socket
    await asyncio.sleep(0.3)
    # The readiness probe fails at once, while the shard still serves.
    assert (await workers.get("/readyz", via="a")).status == 503
    assert await workers.who_serves("/k/x", via="a") == "a"
    await until(lambda: "shard stopped" in workers.events)
    assert (await workers.get("/k/x", via="a")).status == 503


@pytest.mark.long
async def test_an_exiting_worker_ends_the_endless_requests_that_it_forwards(
    workers: WebWorkers, monkeypatch
):
    await workers.start("a", owning="x")
    await workers.start("b")
    monkeypatch.setattr(exchange, "STREAM_GRACE_S", 0.1)
    # How long this worker lets a GET go without a response before it cancels it.
    workers["b"].shards.limits.poll_s = 0.1
    poll = asyncio.create_task(workers.get("/k/x/slow", via="b"))
    stream = await workers.http.get(workers.url("/k/x/stream?kind=application/x-ndjson", via="b"))
    await until(lambda: "slow request began" in workers.events)
    await workers.stop("b")
    assert (await poll).status == 504
    with pytest.raises(aiohttp.ClientPayloadError):
        await stream.read()
    assert "shard stopped" not in workers.events  # the shard is on "a", which keeps running


@pytest.mark.long
async def test_a_shard_stops_after_the_timeout_even_inside_an_in_use_block(
    workers: WebWorkers, caplog
):
    await workers.start("a", finish_timeout_s=0.1)
    await workers.get_json("/k/x", via="a")
    with workers["a"].executor.owned("x").in_use():
        await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
        await until(lambda: "shard stopped" in workers.events)
    assert "shard_stops_while_in_use shard='x'" in caplog.text


@pytest.mark.long
async def test_a_synchronous_state_generator_starts_and_stops_in_one_thread(workers: WebWorkers):
    """SQLite raises if a connection is used outside the thread that opened it."""

    def state(shard):
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            yield shard.key
            workers.events.extend(database.execute("SELECT 'saved'").fetchone())

    await workers.start("a", state=state)
    await asyncio.gather(*(workers.get_json(f"/k/{key}", via="a") for key in range(40)))
    await workers.stop("a")
    assert workers.events.count("saved") == 40


@pytest.mark.long
async def test_a_mounted_application_with_state_is_refused(workers: WebWorkers, caplog):
    """A mounted application gets no lifespan events, so its state would not be saved at exit."""
    parent, app = FastAPI(), workers.build_app("a")
    options = {"namespace": NAMESPACE, "endpoints": workers.endpoints, "name": "a"}
    app.add_middleware(
        ShardMiddleware, key="/k/{key}", state=workers.record_start_and_stop, **options
    )
    parent.mount("/api", app)
    await workers.serve("a", parent)
    assert (await workers.get("/api/k/x", via="a")).status == 500
    assert "add ShardMiddleware to the outermost application" in caplog.text
    assert await workers.operator.executors(NAMESPACE) == []


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_only_the_socket_that_accepted_the_request_is_watched(family, monkeypatch, tmp_path):
    """A server that recycles a worker sends no signal, so the worker watches for this to close."""
    monkeypatch.chdir(tmp_path)
    is_unix = family == socket.AF_UNIX
    with (
        socket.create_server("web" if is_unix else ("127.0.0.1", 0), family=family) as server,
        socket.create_server("other" if is_unix else ("127.0.0.1", 0), family=family),
        socket.socket(family) as client,
    ):
        client.connect(server.getsockname())
        with server.accept()[0]:
            listeners = find_listeners({"server": None if is_unix else server.getsockname()})
        (listener,) = [listener for listener in listeners if listener.descriptor == server.fileno()]
        assert (listeners, listener.is_closed) == ([listener], False)
        server.close()
        with socket.socket():  # reuses the descriptor
            assert listener.is_closed


@pytest.fixture
def server_signals():
    """The signals that have reached the server's handler."""
    received = []
    numbers = (signal.SIGTERM, signal.SIGINT)
    originals = [
        signal.signal(signum, lambda number, _: received.append(number)) for signum in numbers
    ]
    yield received
    for number, original in zip(numbers, originals, strict=True):
        signal.signal(number, original)


async def test_without_a_lifespan_signals_are_delayed_until_release_except_a_second_ctrl_c(
    server_signals,
):
    """`ExitSignals` notifies the worker at once, which calls `release` after its shards stop."""
    notified = asyncio.Event()
    with contextlib.closing(ExitSignals(notified.set, has_lifespan=False)) as signals:
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
            signal.raise_signal(number)
        await notified.wait()
        assert server_signals == []
        signal.raise_signal(signal.SIGINT)
        assert server_signals == [signal.SIGINT]
        signals.release()
        assert signal.SIGTERM in server_signals


async def test_a_forked_child_delays_no_signal(server_signals, monkeypatch):
    with contextlib.closing(ExitSignals(pytest.fail, has_lifespan=False)):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", os.getppid)  # another PID, as after a fork
            signal.raise_signal(signal.SIGTERM)
        assert server_signals == [signal.SIGTERM]


# `print` stands for a handler that the server installed.
@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN, print])
async def test_a_hangup_waits_for_the_saves_only_if_it_would_end_the_process(handler, monkeypatch):
    notified, raised = asyncio.Event(), []
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    original = signal.signal(signal.SIGHUP, handler)
    try:
        with contextlib.closing(ExitSignals(notified.set, has_lifespan=True)):
            is_delayed = signal.getsignal(signal.SIGHUP) is not handler
            assert is_delayed == (handler is signal.SIG_DFL)
            if is_delayed:
                os.kill(os.getpid(), signal.SIGHUP)
                await notified.wait()
            assert raised == []
        # Closing `ExitSignals` raises a delayed signal again, and restores the handler.
        assert raised == ([signal.SIGHUP] if is_delayed else [])
        assert signal.getsignal(signal.SIGHUP) is handler
    finally:
        signal.signal(signal.SIGHUP, original)
