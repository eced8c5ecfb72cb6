"""Web workers of a release and of this version forward requests to each other during a deploy.

A web worker is a server process with the ASGI middleware. Worker "old" is a subprocess that runs
the release, and at first owns the key "x". `workers` provides a node and starts worker "new" from
the current code.

Both workers run `tests/asgi/service.py`, whose responses name the worker that served them.
"""

import asyncio
import hashlib

import pytest

from tests.asgi import conftest as asgi
from tests.asgi.sticky_sessions import BY_COOKIE, begin_session, start_sticky_worker
from tests.asgi.workers import WebWorkers
from tests.compat.released_programs import serving_worker, start_released_web_worker
from tests.rig.processes import Processes
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Fixtures of the ASGI tests. `own_worker_numbers` makes each test number its workers from 0.
workers, own_worker_numbers = asgi.workers, asgi.own_worker_numbers


async def test_sticky_sessions_are_never_served_by_a_worker_without_them(
    workers: WebWorkers, processes: Processes, release_dir
):
    """Sticky routing keeps each session on one worker. Worker "old" routes by path instead."""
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


async def test_each_version_begins_and_continues_sessions_on_the_other(
    workers: WebWorkers, processes: Processes, release_dir
):
    old_url = await start_released_web_worker(release_dir, workers, processes, key="sticky")
    await start_sticky_worker(workers, "new", key=BY_COOKIE)
    urls = {"old": old_url, "new": workers.url("/session", via="new")}

    async def begin(via, on):
        """Begin a session, and return its cookie if it landed on the worker `on`."""
        workers.http.cookie_jar.clear()
        async with workers.http.get(urls[via]) as response:
            return (await response.json())["worker"] == on and response.cookies["sid"].value

    for via, owner in (("new", "old"), ("old", "new")):
        cookie = await until(lambda via=via, owner=owner: begin(via, owner), within_s=60)
        for url in urls.values():
            async with workers.http.get(url, headers={"cookie": f"sid={cookie}"}) as response:
                body = await response.json()
            # The application sees its own ID, without the prefix that names the worker.
            assert (body["worker"], body["id"]) == (owner, cookie.partition("~")[2])


@pytest.mark.parametrize("link", ["tls", "unix"])
async def test_each_version_forwards_to_the_other(
    workers: WebWorkers, processes: Processes, release_dir, link, monkeypatch
):
    monkeypatch.setenv("RELEASED_LINK", link)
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


async def test_a_worker_with_slots_shares_a_namespace_with_one_of_a_release(
    workers: WebWorkers, processes: Processes, release_dir
):
    old_url = await start_released_web_worker(release_dir, workers, processes)
    await workers.start("new", max_concurrent_requests=1)
    new = workers["new"]
    await until(lambda: new._survey.do_all_have_slots is False)
    assert await workers.who_serves("/k/x", via="new") == "old"
    await workers.begin_handoff("x", to="new")
    await until(new.shards.running)

    # A request that "old" has forwarded waits for the slot, and follows its key back.
    slow = asyncio.create_task(workers.get_json("/k/x/slow", via="new"))
    await workers.wait_for_event("slow request began")
    post = asyncio.ensure_future(workers.http.post(f"{old_url}/digest", data=b"body"))
    await until(lambda: new.shards.slots.waiting)
    await workers.begin_handoff("x", to="old")
    await until(lambda: new.shards.running()[0].activity.is_wanted)
    workers.slow_requests_may_end.set()
    async with await post as response:
        assert await response.json() == hashlib.sha256(b"body").hexdigest()
    assert await slow == "new"

    await processes.terminate("old")
    await until(lambda: new._survey.do_all_have_slots)
