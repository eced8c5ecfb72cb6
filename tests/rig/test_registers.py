"""Tests of `tests.rig.registers`, which detects lost writes in a cluster.

A register holds one number: 0 at first, then 1, 2, 3 and so on. `read_error(newest, value)`
judges a read that began after the write `newest` was acknowledged and that returned `value`. It
returns an error message, or None if the value is valid.
"""

import time

import pytest
from aiohttp import ClientSession, ClientTimeout, web
from aiohttp.test_utils import TestServer

from tests.ports import free_port
from tests.rig.registers import Attempt, Register, Registers


def acknowledged_write(number, began_at, ended_at):
    return Attempt(
        register=0, number=number, node="n1", began_at=began_at, ended_at=ended_at, status=200
    )


def register(*attempts, refused=(), unknown=()):
    """Build the history of a register from its acknowledged writes and other values sent."""
    made = Register(
        "r",
        sent=9,
        acknowledged={one.number: one.ended_at for one in attempts},
        refused=set(refused),
        unknown=set(unknown),
    )
    made.newest = max(attempts, key=lambda one: one.began_at, default=None)
    return made


FOUR, FIVE = (
    acknowledged_write(4, began_at=1.0, ended_at=2.0),
    acknowledged_write(5, began_at=3.0, ended_at=4.0),
)


def test_the_newest_acknowledged_value_is_valid():
    history = register(FOUR, FIVE)
    assert history.read_error(newest=FIVE, value=5) is None
    assert history.read_error(newest=FOUR, value=5) is None  # 5 was acknowledged during the read
    assert register().read_error(newest=None, value=0) is None


def test_an_older_or_missing_value_is_a_lost_write():
    assert "5 was acknowledged" in register(FOUR, FIVE).read_error(newest=FIVE, value=4)
    assert "5 was acknowledged" in register(FOUR, FIVE).read_error(newest=FIVE, value=0)


def test_either_of_two_concurrent_writes_may_win():
    overlaps_five = acknowledged_write(3, began_at=1.0, ended_at=3.5)
    assert register(overlaps_five, FIVE).read_error(newest=FIVE, value=3) is None


def test_a_write_with_an_unknown_outcome_may_apply_late():
    assert register(FIVE, unknown=[4]).read_error(newest=FIVE, value=4) is None


def test_a_refused_value_must_never_be_read():
    assert "was refused" in register(FIVE, refused=[6]).read_error(newest=FIVE, value=6)


class FakeNodes:
    """One node with scripted responses and one that is unreachable."""

    names = ("n1", "n2")

    def __init__(self, session, url):
        self._session = session
        self.api_urls = {"n1": url, "n2": f"http://127.0.0.1:{free_port()}"}

    async def wait_for_leader(self):
        return "n1"

    async def request(self, method, url, *, body=None, timeout_s):
        timeout = ClientTimeout(total=timeout_s)
        async with self._session.request(method, url, json=body, timeout=timeout) as response:
            return response.status, await response.read()


@pytest.fixture
async def server():
    """Yield a server and a list of the (status, reason) pairs with which it will answer writes."""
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
        nodes = FakeNodes(session, str(server.make_url("")).rstrip("/"))
        yield Registers(nodes, count=1, pause_s=0.001)


async def test_responses_are_classified_as_acknowledged_refused_or_unknown(server, registers):
    _, responses = server
    responses += [(200, ""), (503, "no_leader"), (503, "outcome_unknown")]
    first, refused, unknown = [await registers.write(register_index=0, node="n1") for _ in range(3)]
    unreachable = await registers.write(register_index=0, node="n2")
    assert (first.is_acknowledged, refused.is_acknowledged, unreachable.is_acknowledged) == (
        True,
        False,
        False,
    )
    assert refused.is_refused
    assert not unknown.is_refused
    assert unreachable.status is None
    history = registers.registers[0]
    # The four writes had the values 1 to 4.
    assert (set(history.acknowledged), history.refused, history.unknown) == ({1}, {2}, {3, 4})
    assert history.newest == first


async def test_waiting_for_a_write_skips_those_that_began_before_the_given_time(registers):
    async with registers:
        since = time.monotonic() + 0.05
        first = await registers.wait_for_write_begun_after(since, timeout_s=5.0)
        assert first.began_at >= since
        assert first.is_acknowledged
