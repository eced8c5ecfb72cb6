"""A web worker's signals and forked children, under real servers."""

import asyncio
import multiprocessing
import signal
import time
from pathlib import Path

import pytest

from shard_coordinator.asgi import ShardMiddleware
from tests.asgi.service import build_app
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.ports import free_port
from tests.rig.web_servers import Servers, wait_for_port
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

APP = "tests.asgi.servers.test_children:create_app"
COMMANDS = {
    "uvicorn": f"uvicorn --factory {APP} --port {{port}}",
    "hypercorn": f"hypercorn -w 0 -b 127.0.0.1:{{port}} {APP}()",
}


def compute():
    """It makes no system call that a signal could interrupt."""
    ends_at = time.monotonic() + 120
    while time.monotonic() < ends_at:
        pass


def run_child(shard):
    child = multiprocessing.get_context("fork").Process(target=compute, daemon=True)
    child.start()
    yield
    Path(f"{shard.key}.stopping").touch()
    child.terminate()
    child.join(20)
    time.sleep(0.5)
    Path(f"{shard.key}.saved-{child.exitcode}").touch()


def create_app():
    app = build_app("web", events=[], slow_requests_may_end=asyncio.Event())
    app.add_middleware(ShardMiddleware, namespace=NAMESPACE, key="/k/{key}", state=run_child)
    return app


@pytest.mark.parametrize("server", COMMANDS)
async def test_a_shard_can_terminate_its_child_and_a_second_sigterm_loses_no_save(
    workers: WebWorkers, servers: Servers, http, server
):
    servers.endpoints, port = workers.endpoints[0], free_port()
    await servers.start("web", port, *COMMANDS[server].format(port=port).split())
    await wait_for_port(port)
    for key in "xy":
        assert (await http.get(f"{servers.urls['web']}/k/{key}")).status == 200

    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
    await until((servers.folder / f"x.saved-{-signal.SIGTERM}").exists)
    # The worker did not take its child's signal for its own.
    assert (await http.get(f"{servers.urls['web']}/k/y")).status == 200
    assert not (servers.folder / "y.stopping").exists()

    servers.processes.send_signal("web", signal.SIGTERM)
    await until((servers.folder / "y.stopping").exists)
    await servers.stop("web")
    assert (servers.folder / f"y.saved-{-signal.SIGTERM}").exists()
