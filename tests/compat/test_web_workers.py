"""Web workers of 0.2.0 and of this version forward requests to each other during a deploy.

A web worker is a server process with the ASGI middleware. Worker "old" is a subprocess that runs
release 0.2.0, and at first owns the key "x". `workers` provides a node and starts worker "new" from
the current code.

Both workers run `tests/asgi/service.py`, whose responses name the worker that served them.
"""

import hashlib

import pytest

from tests.asgi import conftest as asgi
from tests.asgi.sticky_sessions import begin_session, start_sticky_worker
from tests.asgi.workers import WebWorkers
from tests.compat.released_programs import serving_worker, start_released_web_worker
from tests.rig.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Fixtures of the ASGI tests. `own_worker_numbers` makes each test number its workers from 0.
workers, own_worker_numbers = asgi.workers, asgi.own_worker_numbers


@pytest.fixture(scope="module")
def release_version():
    """Selects the release whose source the fixture `release_dir` unpacks."""
    return "0.2.0"


async def test_sticky_sessions_are_never_served_by_a_worker_of_the_release(
    workers: WebWorkers, processes: Processes, release_dir
):
    """Sticky routing keeps each session on one worker. Release 0.2.0 does not support it."""
    old_url = await start_released_web_worker(release_dir, workers, processes)
    # Only "new" has sticky routing, so it must serve every session, known or not.
    await start_sticky_worker(workers, "new")
    assert {(await begin_session(workers, via="new")).worker for _ in range(5)} == {"new"}
    # An unknown session ID goes to the worker that its hash selects. If that is "old", it rejects
    # the request, and "new" serves it instead.
    for unknown_id in "abcdefgh":
        headers = {"x-session": unknown_id}
        assert await workers.get_json("/plain", via="new", headers=headers) == "new"
    assert await serving_worker(workers.http, old_url) == "old"


async def test_each_version_forwards_to_the_other(
    workers: WebWorkers, processes: Processes, release_dir
):
    old_url = await start_released_web_worker(release_dir, workers, processes)
    await workers.start("new")
    new_url = workers.url("/k/x", via="new")
    http = workers.http

    # Send each request to the worker that does not own the key, then move the key there.
    for url, owner, successor in ((new_url, "old", "new"), (old_url, "new", "old")):
        assert await serving_worker(http, url) == owner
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
            assert await stream.read() == b"\n"  # the blank line that ends the first event
        assert await serving_worker(http, url) == successor

    # "old" owns the key again, and hands it over when it exits.
    await processes.terminate("old")
    assert await serving_worker(http, new_url) == "new"
