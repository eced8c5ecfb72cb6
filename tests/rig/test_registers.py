"""Registers report invalid values and accept writes with an unknown outcome."""

import time

import pytest
from aiohttp import ClientSession, ClientTimeout, web
from aiohttp.test_utils import TestServer

from tests.ports import free_port
from tests.rig.registers import Attempt, Register, Registers


def done(number, began_at, ended_at):
    return Attempt(0, number, "n1", began_at, ended_at, 200)


def register(*attempts, refused=(), unknown=()):
    made = Register(
        "r", 9, {one.number: one.ended_at for one in attempts}, set(refused), set(unknown)
    )
    made.newest = max(attempts, key=lambda one: one.began_at, default=None)
    return made


FOUR, FIVE = done(4, 1.0, 2.0), done(5, 3.0, 4.0)


def test_the_newest_acknowledged_value_is_valid():
    kept = register(FOUR, FIVE)
    assert kept.fault(FIVE, 5) is None
    assert kept.fault(FOUR, 5) is None  # acknowledged while it was read
    assert register().fault(None, 0) is None


def test_an_older_or_missing_value_is_a_lost_write():
    assert "5 was acknowledged" in register(FOUR, FIVE).fault(FIVE, 4)
    assert "5 was acknowledged" in register(FOUR, FIVE).fault(FIVE, 0)


def test_either_of_two_concurrent_writes_may_win():
    long = done(3, 1.0, 3.5)
    assert register(long, FIVE).fault(FIVE, 3) is None


def test_a_write_with_an_unknown_outcome_may_apply_late():
    assert register(FIVE, unknown=[4]).fault(FIVE, 4) is None


def test_a_refused_value_must_never_be_read():
    assert "was refused" in register(FIVE, refused=[6]).fault(FIVE, 6)


class Nodes:
    """One node with scripted responses and one that is unreachable."""

    names = ("n1", "n2")

    def __init__(self, session, url):
        self._session = session
        self.api = {"n1": url, "n2": f"http://127.0.0.1:{free_port()}"}

    async def leader(self):
        return "n1"

    async def request(self, method, url, *, body=None, timeout_s):
        timeout = ClientTimeout(total=timeout_s)
        async with self._session.request(method, url, json=body, timeout=timeout) as response:
            return response.status, await response.read()


@pytest.fixture
async def server():
    responses = []

    async def response(request):
        if request.method == "PUT":
            return web.json_response({}, status=201)
        body = await request.json()
        status, reason = responses.pop(0) if responses else (200, "")
        return web.json_response({"reason": reason, "request": body}, status=status)

    app = web.Application()
    app.router.add_route("*", "/{any:.*}", response)
    server = TestServer(app)
    await server.start_server()
    yield server, responses
    await server.close()


@pytest.fixture
async def registers(server):
    server, _ = server
    async with ClientSession() as session:
        nodes = Nodes(session, str(server.make_url("")).rstrip("/"))
        yield Registers(nodes, count=1, pause_s=0.001)


async def test_responses_are_classified_as_acknowledged_refused_or_unknown(server, registers):
    _, responses = server
    responses += [(200, ""), (503, "no_leader"), (503, "outcome_unknown")]
    first, refused, unknown = [await registers.write(0, "n1") for _ in range(3)]
    gone = await registers.write(0, "n2")
    assert (first.is_acknowledged, refused.is_acknowledged, gone.is_acknowledged) == (
        True,
        False,
        False,
    )
    assert refused.is_refused
    assert not unknown.is_refused
    assert gone.status is None
    kept = registers.registers[0]
    assert (set(kept.acknowledged), kept.refused, kept.unknown) == ({1}, {2}, {3, 4})
    assert kept.newest == first


async def test_the_first_write_after_a_moment_is_one_that_was_begun_after_it(registers):
    async with registers:
        since = time.monotonic() + 0.05
        first = await registers.first_after(since, 5.0)
        assert first.began_at >= since
        assert first.is_acknowledged
