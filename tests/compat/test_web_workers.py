"""Web workers of 0.2.0 and of this version forward requests to each other during a deploy.

A web worker is a server process with the ASGI middleware. Worker "old" is a subprocess that runs
release 0.2.0, and at first owns the key "x". `workers` provides a node and starts worker "new" from
the current code.

Both workers run `tests/asgi/service.py`, whose responses name the worker that served them.
"""

import contextlib
import hashlib
import shutil
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.asgi import conftest as asgi
from tests.asgi.sticky_sessions import begin_session, start_sticky_worker
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.compat import test_rolling_upgrade as upgrade
from tests.ports import free_port
from tests.rig.releases import python_args_for_release
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Fixtures of other modules.
workers, own_worker_numbers = asgi.workers, asgi.own_worker_numbers
release, processes = upgrade.release, upgrade.processes


@pytest.fixture(scope="module")
def version():
    return "0.2.0"


async def owner_of(http, url):
    """Return the name of the worker that served the request, or None if nothing listens yet."""
    with contextlib.suppress(aiohttp.ClientConnectorError):
        async with http.get(url) as response:
            return (await response.json())["worker"]
    return None


@pytest.fixture
async def old(workers: WebWorkers, processes, release):
    """The URL of the key "x" at a worker of the release, which owns that key."""
    shutil.copy(Path(__file__).with_name("released_worker.py"), release)
    port, http = free_port(), workers.http
    program = [sys.executable, *python_args_for_release(release, "released_worker")]
    await processes.start("old", [*program, str(port), NAMESPACE, *workers.endpoints])
    old = f"http://127.0.0.1:{port}/k/x"
    assert await until(lambda: owner_of(http, old), 60) == "old"
    return old


async def test_sticky_sessions_are_never_sent_to_a_worker_of_the_release(workers: WebWorkers, old):
    """Sticky routing keeps each session on one worker. Release 0.2.0 does not support it."""
    # Only "new" has sticky routing, so it must serve every session, known or not.
    await start_sticky_worker(workers, "new")
    assert {(await begin_session(workers, via="new")).worker for _ in range(5)} == {"new"}
    for value in "abcdefgh":  # unknown ids, for some of which the old worker is tried first
        assert await workers.get_json("/plain", via="new", headers={"x-session": value}) == "new"
    assert await owner_of(workers.http, old) == "old"


async def test_each_version_forwards_to_the_other(workers: WebWorkers, processes, old):
    await workers.start("new")
    new, http = workers.url("/k/x", via="new"), workers.http

    # Send each request to the worker that does not own the key, then move the key there.
    for url, owner, successor in ((new, "old", "new"), (old, "new", "old")):
        assert await owner_of(http, url) == owner
        # A large body, an application error, a stream and a WebSocket are all forwarded.
        async with http.post(f"{url}/digest", data=bytes(10**6)) as response:
            assert await response.json() == hashlib.sha256(bytes(10**6)).hexdigest()
        async with http.get(f"{url}/fail") as response:
            assert response.status == 500
        async with http.get(f"{url}/stream") as stream, http.ws_connect(f"{url}/ws") as socket:
            assert await stream.content.readline() == f"data: {owner}\n".encode()
            await socket.send_str("é")
            assert await socket.receive_bytes() == f"{owner}:é".encode()
            await workers.begin_handoff("x", to=successor)
            # The move closes the WebSocket with 1012 (service restart) and ends the stream.
            assert (await socket.receive()).data == 1012
            assert await stream.read() == b"\n"
        assert await owner_of(http, url) == successor

    # "old" owns the key again, and hands it over when it exits.
    await processes.terminate("old")
    assert await owner_of(http, new) == "new"
