"""Web workers of 0.2.0 and of this version forward to each other during a deploy."""

import contextlib
import hashlib
import shutil
import sys
from pathlib import Path

import aiohttp
import pytest

from tests.asgi import conftest as asgi
from tests.asgi import test_sticky as sticky
from tests.client.conftest import NAMESPACE
from tests.compat import test_rolling_upgrade as upgrade
from tests.ports import free_port
from tests.rig.releases import module_arguments
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

fleet, own_worker_numbers = asgi.fleet, asgi.own_worker_numbers
release, processes = upgrade.release, upgrade.processes


@pytest.fixture(scope="module")
def version():
    return "0.2.0"


async def owner_of(http, url):
    with contextlib.suppress(aiohttp.ClientConnectorError):
        async with http.get(url) as response:
            return (await response.json())["worker"]
    return None


@pytest.fixture
async def old(fleet, processes, release):
    """The URL of the key "x" at a worker of the release, which owns that key."""
    shutil.copy(Path(__file__).with_name("released_worker.py"), release)
    port, http = free_port(), fleet.http
    program = [sys.executable, *module_arguments(release, "released_worker")]
    await processes.start("old", [*program, str(port), NAMESPACE, *fleet.endpoints])
    old = f"http://127.0.0.1:{port}/k/x"
    assert await until(lambda: owner_of(http, old), 60) == "old"
    return old


async def test_the_release_gets_no_sticky_sessions(fleet, old):
    await sticky.start(fleet, "new")
    assert {(await sticky.begin(fleet, "new"))[0] for _ in range(5)} == {"new"}
    for value in "abcdefgh":  # unknown ids, for some of which the old worker is tried first
        assert await fleet.json("new", "/plain", headers={"x-session": value}) == "new"
    assert await owner_of(fleet.http, old) == "old"


async def test_each_version_forwards_to_the_other(fleet, processes, old):
    await fleet.start("new")
    new, http = fleet.url("new", "/k/x"), fleet.http

    for url, owner, successor in ((new, "old", "new"), (old, "new", "old")):
        assert await owner_of(http, url) == owner
        async with http.post(f"{url}/digest", data=bytes(10**6)) as response:
            assert await response.json() == hashlib.sha256(bytes(10**6)).hexdigest()
        async with http.get(f"{url}/fail") as response:
            assert response.status == 500
        async with http.get(f"{url}/stream") as stream, http.ws_connect(f"{url}/ws") as socket:
            assert await stream.content.readline() == f"data: {owner}\n".encode()
            await socket.send_str("é")
            assert await socket.receive_bytes() == f"{owner}:é".encode()
            await fleet.move(successor)
            assert (await socket.receive()).data == 1012
            assert await stream.read() == b"\n"
        assert await owner_of(http, url) == successor

    await processes.terminate("old")
    assert await owner_of(http, new) == "new"
