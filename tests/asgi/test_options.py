"""`ShardMiddleware` checks its options, and passes those of the executor on.

This ASGI middleware runs an executor in each web worker. `key` says where a request's shard key is,
as in "/rooms/{room}", and `state` is a generator that loads and saves a shard's state. The first
argument is the wrapped application, which checking the options does not need.
"""

import asyncio
import contextlib
import inspect
import socket

import pytest
from aiohttp import web
from fastapi import FastAPI

from shard_coordinator import Executor, SqlStore, errors
from shard_coordinator.asgi import ShardMiddleware, middleware
from shard_coordinator.asgi.options import ExecutorOptions
from shard_coordinator.asgi.worker import worker
from shard_coordinator.link.addresses import PeerAddress, read_address
from shard_coordinator.network import proxies
from shard_coordinator.network.connection import Access
from tests.client.scripted import scripted_server
from tests.client.transports import url_without_server
from tests.waiting import until


@pytest.mark.parametrize(
    "option",
    [
        {"key": "room"},
        {"key": "/{a}/{b}"},
        {"key": 1},
        {"long_polls": "/poll"},
        {"finish_timeout_s": -1},
        {"idle_timeout_s": 0},
        {"min_idle_s": -1},
        {"min_idle_s": float("nan")},
        {"min_idle_s": "0.5"},
        {"min_idle_s": True},
        {"memory_limit": "lots"},
        {"health": "/health"},
        {"max_concurrent_requests": 0},
        {"max_concurrent_requests": "10"},
        {"max_concurrent_requests": 2.5},
        {"max_concurrent_requests": True},
        {"state": dict},  # not a generator function
        {"shard_count": 0},
        {"peer_host": "0.0.0.0"},
        {"peer_port": 70_000},
        {"advertise_host": "10.0.0.1:7400"},
        {"advertise_host": "::"},
        {"advertise_port": 7400},  # without a `peer_port`
        {"owner_header": "x owner"},
        {"owner_header": "content-length"},
        {"sate": None},  # misspelled
    ],
)
def test_the_error_for_a_wrong_option_names_it(option):
    (name,) = option
    with pytest.raises((TypeError, ValueError), match=name):
        ShardMiddleware(None, **{"namespace": "n", "key": "/{k}"} | option)


def test_a_memory_limit_beside_a_stored_state_names_the_max_bytes_that_fits(monkeypatch):
    monkeypatch.setattr(middleware, "process_bytes", lambda: 140 * 2**20)
    state = SqlStore("sqlite:///unused.db")
    advice = f"within 400Mi, remove memory_limit and give the store `max_bytes={10 * 2**20}`"
    with pytest.raises(ValueError, match=advice):
        ShardMiddleware(None, namespace="n", key="/{k}", state=state, memory_limit="400Mi")


def test_an_address_comes_from_the_options_or_else_from_the_environment():
    environ = {
        "SHARDCTL_PEER_HOST": "0.0.0.0",
        "SHARDCTL_PEER_PORT": "7400",
        "SHARDCTL_ADVERTISE_HOST": "[fd00::1]\n",
        "SHARDCTL_ADVERTISE_PORT": " 17400",
    }
    assert read_address(PeerAddress(), environ) == PeerAddress("0.0.0.0", 7400, "fd00::1", 17400)
    assert read_address(PeerAddress(peer_port=8400), environ).ports(2) == (8402, 17402)
    assert read_address(PeerAddress(), dict.fromkeys(environ, "")) == PeerAddress()
    with pytest.raises(ValueError, match=r"SHARDCTL_PEER_PORT must be a port number.*'tcp://x'"):
        read_address(PeerAddress(), {"SHARDCTL_PEER_PORT": "tcp://x"})


async def test_a_wrong_option_fails_the_startup_of_fastapi():
    app, sent = FastAPI(), asyncio.Queue()
    app.add_middleware(ShardMiddleware, namespace="n", key="/{k:int}")

    async def receive():
        return {"type": "lifespan.startup"}

    with pytest.raises(ValueError, match="one placeholder"):
        await app({"type": "lifespan"}, receive, sent.put)
    message = sent.get_nowait()
    assert message["type"] == "lifespan.startup.failed"
    assert "one placeholder" in message["message"]


@pytest.mark.heavy
@pytest.mark.parametrize("is_lasting", [False, True])
async def test_only_a_lasting_403_of_a_proxy_fails_the_startup(monkeypatch, is_lasting):
    monkeypatch.setattr(proxies, "DENIAL_LASTS_S", 0.0 if is_lasting else 600.0)
    monkeypatch.setattr(worker, "OUTAGE_S", 600.0 if is_lasting else worker.TICK_S)
    app, received, sent, status = FastAPI(), asyncio.Queue(), asyncio.Queue(), 403
    for step in ("startup", "shutdown"):
        received.put_nowait({"type": f"lifespan.{step}"})
    async with scripted_server(lambda _: web.Response(status=status)) as proxy:
        app.add_middleware(ShardMiddleware, namespace="n", key="/{k}", endpoints=proxy.url)
        life = asyncio.create_task(app({"type": "lifespan"}, received.get, sent.put))
        await until(lambda: life.done() or (not is_lasting and len(proxy.requests) > 10))
        status = 503
        with contextlib.suppress(errors.Forbidden):
            await life
    message = sent.get_nowait()
    assert message["type"] == f"lifespan.startup.{'failed' if is_lasting else 'complete'}"
    assert ("403 from a proxy" in str(message)) == is_lasting


async def test_a_port_that_is_taken_fails_the_startup_and_names_the_option():
    async def receive():
        return {"type": "lifespan.startup"}

    app, sent = FastAPI(), asyncio.Queue()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        options = {"endpoints": url_without_server(), "peer_port": port}
        app.add_middleware(ShardMiddleware, namespace="n", key="/{k}", **options)
        with contextlib.suppress(OSError):
            await app({"type": "lifespan"}, receive, sent.put)
    message = sent.get_nowait()["message"]
    assert f"cannot open its private port {port} on 127.0.0.1" in message
    assert "SHARDCTL_PEER_PORT" in message


def test_the_executor_accepts_every_option_that_is_passed_on():
    accepted = {*inspect.signature(Executor).parameters, *Access.__annotations__}
    passed_on = ExecutorOptions.__annotations__.keys()
    assert {"token_file", "lock_dir"} < passed_on  # so the next check is not vacuous
    assert passed_on <= accepted
