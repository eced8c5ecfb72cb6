"""Failover after a web worker's crash, while nodes or web workers of a release are still running.

A worker's executor name is a base name and a number, such as "old-0". The worker holds a file lock
on that name, so a free lock proves that it has exited. A replacement worker can then take over the
name, or a sibling on the same machine can report the exit.
"""

import pytest

from tests.asgi import conftest as asgi
from tests.asgi.crashes import (
    needs_linux,
)
from tests.asgi.workers import WebWorkers
from tests.compat.released_programs import (
    serving_worker,
    start_released_web_worker,
)
from tests.rig.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), needs_linux]

# Fixtures of the ASGI tests. `own_worker_numbers` makes each test number its workers from 0, and
# `http` is an aiohttp session.
workers, servers, own_worker_numbers = asgi.workers, asgi.servers, asgi.own_worker_numbers
http = asgi.http


async def test_a_running_worker_of_the_release_is_not_taken_for_dead_by_a_new_sibling(
    workers: WebWorkers, processes: Processes, release_dir
):
    """`workers` runs a node, and in-process workers of the current code."""
    # The released worker has the base name "old", and owns the key "x".
    old_url = await start_released_web_worker(release_dir, workers, processes)
    # The server "new" runs a worker of the current code under the same base name.
    shared_base_name = "old"
    await workers.start("new", name=shared_base_name)
    new_worker = workers[shared_base_name]

    # The released worker still holds number 0, and the new one does not list it as exited.
    assert new_worker.name == f"{shared_base_name}-1"
    name_lock = new_worker.executor._components.lock
    assert name_lock.exited_siblings() == {}
    # The released worker still serves "x", whichever worker receives the request.
    assert await serving_worker(workers.http, workers.url("/k/x", via="new")) == "old"
    assert await serving_worker(workers.http, old_url) == "old"
