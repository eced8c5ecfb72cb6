"""How a web worker learns that its server is about to exit, in time to stop its shards.

`ExitSignals` intercepts signals and notifies the worker. It can delay them, so that they do not end
the process before the shards have saved their state. It delays SIGTERM and SIGINT if the server
runs no ASGI lifespan (`has_lifespan=False`), because such a server would not wait for the stops.
"""

import asyncio
import contextlib
import os
import signal
import socket

import pytest

from shard_coordinator.asgi.servers import signals as exit_signals
from shard_coordinator.asgi.servers.listeners import find_listeners
from shard_coordinator.asgi.servers.signals import ExitSignals


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_only_the_socket_that_accepted_the_request_is_watched(family, monkeypatch, tmp_path):
    """To recycle a worker, a server sends no signal, but closes its listening socket."""
    monkeypatch.chdir(tmp_path)
    is_unix = family == socket.AF_UNIX
    with (
        socket.create_server("web" if is_unix else ("127.0.0.1", 0), family=family) as server,
        socket.create_server("other" if is_unix else ("127.0.0.1", 0), family=family),
        socket.socket(family) as client,
    ):
        client.connect(server.getsockname())
        with server.accept()[0]:
            # Some servers leave the address of a Unix socket out of the request's ASGI scope.
            scope = {"server": None if is_unix else server.getsockname()}
            listeners = find_listeners(scope)
        (listener,) = listeners
        assert listener.descriptor == server.fileno()
        assert not listener.is_closed
        server.close()
        with socket.socket():  # reuses the descriptor
            assert listener.is_closed


@pytest.fixture
def server_signals():
    """The signals that have reached the server's handler."""
    received = []

    def record(number, _frame):
        received.append(number)

    numbers = (signal.SIGTERM, signal.SIGINT)
    originals = [signal.signal(number, record) for number in numbers]
    yield received
    for number, original in zip(numbers, originals, strict=True):
        signal.signal(number, original)


async def test_without_a_lifespan_signals_are_delayed_until_release_except_a_later_ctrl_c(
    server_signals, monkeypatch
):
    """`ExitSignals` notifies the worker at once, which calls `release` after its shards stop."""
    monkeypatch.setattr(exit_signals, "DUPLICATE_S", 0)
    notified = asyncio.Event()
    with contextlib.closing(ExitSignals(notify=notified.set, has_lifespan=False)) as signals:
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
            signal.raise_signal(number)
        await notified.wait()
        assert server_signals == []
        signal.raise_signal(signal.SIGINT)
        assert server_signals == [signal.SIGINT]
        signals.release()
        assert signal.SIGTERM in server_signals


async def test_a_server_with_a_lifespan_gets_repeated_signals_once_and_sigterm_when_told(
    server_signals, monkeypatch
):
    monkeypatch.setattr(exit_signals, "DUPLICATE_S", 3600)
    notified = [asyncio.Event(), asyncio.Event()]  # of two middlewares
    with (
        contextlib.closing(ExitSignals(notify=notified[0].set, has_lifespan=True)) as first,
        contextlib.closing(ExitSignals(notify=notified[1].set, has_lifespan=True)),
    ):
        for number in (signal.SIGINT, signal.SIGINT, signal.SIGTERM, signal.SIGTERM):
            signal.raise_signal(number)
        await asyncio.gather(*(one.wait() for one in notified))
        assert server_signals == [signal.SIGINT]
        first.stop_server()
        assert server_signals == [signal.SIGINT, signal.SIGTERM]
    assert len(server_signals) == 2


async def test_a_forked_child_delays_no_signal(server_signals, monkeypatch):
    with contextlib.closing(ExitSignals(notify=pytest.fail, has_lifespan=False)):
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", os.getppid)  # another PID, as after a fork
            signal.raise_signal(signal.SIGTERM)
        assert server_signals == [signal.SIGTERM]


@pytest.fixture
def raised_signals(monkeypatch):
    """Record calls of `signal.raise_signal` instead of making them. Restores SIGHUP afterwards."""
    raised = []
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    original = signal.getsignal(signal.SIGHUP)
    yield raised
    signal.signal(signal.SIGHUP, original)


async def test_a_hangup_that_would_end_the_process_is_delayed_until_the_close(raised_signals):
    notified = asyncio.Event()
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    with contextlib.closing(ExitSignals(notify=notified.set, has_lifespan=True)):
        assert signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL
        os.kill(os.getpid(), signal.SIGHUP)
        await notified.wait()
        assert raised_signals == []
    assert raised_signals == [signal.SIGHUP]
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_DFL


@pytest.mark.parametrize("handler", [signal.SIG_IGN, lambda *_: None], ids=["ignored", "handled"])
async def test_a_hangup_that_the_server_ignores_or_handles_is_left_alone(handler, raised_signals):
    signal.signal(signal.SIGHUP, handler)
    with contextlib.closing(ExitSignals(notify=pytest.fail, has_lifespan=True)):
        assert signal.getsignal(signal.SIGHUP) is handler
    assert raised_signals == []
    assert signal.getsignal(signal.SIGHUP) is handler
