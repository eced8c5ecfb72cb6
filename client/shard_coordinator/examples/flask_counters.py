"""Counters in Flask, each in the memory of one gunicorn worker. Also its own gunicorn settings.

    gunicorn -c python:shard_coordinator.examples.flask_counters --workers 2
    curl -X POST localhost:8000/counters/acme

Workers forward over Unix sockets in a private folder, so this runs on one machine. For several,
replace `Counters._ask` and its server with your authenticated RPC.
"""

import contextlib
import http.client
import itertools
import os
import signal
import socket
import tempfile
import threading
from collections.abc import Generator, Iterator
from typing import Any
from urllib.parse import quote

from flask import Flask
from werkzeug.serving import make_server

from shard_coordinator import Invalid, Misdirected, Owner, Shard, ShardCoordinatorError, blocking

wsgi_app = f"{__name__}:app"
threads = 8

app = Flask(__name__)


class Counters:
    """One worker's counters, and its connection to the other workers."""

    def __init__(self, name: str, stack: contextlib.ExitStack) -> None:
        folder = tempfile.TemporaryDirectory()
        address = f"{folder.name}/socket"
        router = stack.enter_context(blocking.Router(namespace="counters"))
        self.executor = blocking.Executor(
            namespace="counters", name=name, address=address, finish_timeout_s=10
        )
        self.executor.shard(self._run)
        self._switchboard = blocking.Switchboard(self.executor, router)
        self._counts: dict[Shard, Iterator[int]] = {}

        # A separate server: with shared threads, two busy workers would wait for each other.
        private = Flask("private")
        private.post("/<key>")(self._answer)
        server = make_server(f"unix://{address}", 0, private, threaded=True)
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        # On exit, in reverse: hand off, refuse new connections, and answer those already made.
        server.daemon_threads = False  # type: ignore[attr-defined]
        stack.callback(thread.join)
        stack.callback(server.shutdown)
        stack.callback(folder.cleanup)
        stack.enter_context(self.executor)

    def count(self, key: str) -> str:
        """Increase a counter in the worker that owns it."""
        return self._switchboard.call(key, self._count_here, self._ask, timeout_s=20)

    def _run(self, shard: Shard) -> Generator[None]:
        self._counts[shard] = itertools.count(1)  # load the state here
        yield
        self._switchboard.finish_requests(shard)  # threads that have outlasted that time
        del self._counts[shard]  # and save it here

    def _count_here(self, shard: Shard) -> str:
        shard.add_load()
        return f"{next(self._counts[shard])} {self.executor.name}\n"

    def _answer(self, key: str) -> tuple[str, int]:
        try:
            with self._switchboard.serving(key, timeout_s=1) as shard:
                return self._count_here(shard), 200
        except Misdirected:
            return "", 421

    def _ask(self, owner: Owner) -> str:
        connection = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.settimeout(10)
            try:
                connection.sock.connect(owner.address)
            except OSError as error:  # nothing was sent, so a retry is safe
                raise Misdirected(str(error)) from error
            connection.request("POST", f"/{quote(owner.key, safe='')}")
            with connection.getresponse() as response:
                if response.status == 421:
                    raise Misdirected(f"{owner.executor} no longer owns the shard")
                if response.status != 200:
                    raise RuntimeError(f"{owner.executor} returned status {response.status}")
                return response.read().decode()


@app.post("/counters/<key>")
def count(key: str) -> tuple[str, int, dict[str, str]]:
    """Return the counter's next value and its owner."""
    try:
        return app.extensions["counters"].count(key), 200, {}
    except Invalid:
        return "invalid key\n", 400, {}
    except ShardCoordinatorError:
        app.logger.exception("counter unavailable")
        return "unavailable\n", 503, {"Retry-After": "1"}


def pre_fork(server: Any, worker: Any) -> None:
    """Number the workers, so that a replacement has the same name."""
    taken = {other.number for other in server.WORKERS.values()}
    worker.number = next(number for number in itertools.count() if number not in taken)
    worker.stack = contextlib.ExitStack()


def post_worker_init(worker: Any) -> None:
    """Join after the fork, because the kit's thread would not survive it."""
    counters = Counters(f"{socket.gethostname()}-{worker.number}", worker.stack)
    app.extensions["counters"] = counters

    def exit_if_evicted() -> None:
        counters.executor.wait()
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=exit_if_evicted, daemon=True).start()


def worker_exit(_server: Any, worker: Any) -> None:
    """Hand off the shards."""
    worker.stack.close()
