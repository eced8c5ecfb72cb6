"""The `health` option: its calls, the heartbeat's field, and readiness. All on virtual time."""

import asyncio
import contextlib
import itertools
import threading

import pytest

from shard_coordinator import Executor, LeaseState
from shard_coordinator.executor.session.health_check import HUNG_WAIT_S
from shard_coordinator.testing import virtual_time as virtual_time_module
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until

TIMED_OUT = "`health` did not return within 5 s"


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.heartbeat_interval_s = 2.0
    return coordinator


class Check:
    """An async check that returns or raises `outcome`, after `takes_s`."""

    def __init__(self, outcome=None, *, takes_s=0.0):
        self.outcome, self.takes_s, self.called_at = outcome, takes_s, []

    async def __call__(self):
        self.called_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(self.takes_s)
        if isinstance(self.outcome, BaseException):
            raise self.outcome
        return self.outcome


def reported(fake):
    return fake.heartbeats[-1].get("health")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("check", "error"),
    [
        (Check(), None),
        (Check(True), None),
        (Check([]), None),
        (Check(takes_s=4.9), None),
        (lambda: None, None),
        (Check(False), "`health` returned False"),
        (bool, "`health` returned False"),
        (lambda: asyncio.sleep(0, result=False), "`health` returned False"),
        (Check(takes_s=5.1), TIMED_OUT),
        (lambda: asyncio.sleep(1000), TIMED_OUT),
        (Check(OSError("postgresql://app:pw@db is down")), "OSError: postgresql://***@db is down"),
        (Check(asyncio.CancelledError()), "CancelledError: "),
        (Check(SystemExit(1)), "SystemExit: 1"),
    ],
)
async def test_heartbeats_report_the_result(fake, check, error):
    async with fake.new_executor(health=check) as executor:
        await asyncio.sleep(20)
        assert reported(fake).get("error") == error
        assert reported(fake).keys() == ({"error", "failing_s"} if error else {"worked_s"})
        assert executor.health().is_ready == (error is None)
        assert executor.lease_state is LeaseState.CONNECTED


async def test_a_failure_is_timed_from_its_first_call_and_logged_once(fake, caplog):
    async with fake.new_executor(health=(check := Check(takes_s=1))) as executor:
        await asyncio.sleep(2)
        check.outcome = ConnectionError("no database")
        await asyncio.sleep(30)
        assert 27 <= reported(fake)["failing_s"] <= 29
        assert reported(fake)["worked_s"] == pytest.approx(reported(fake)["failing_s"] + 2)
        assert executor.health().is_ready  # the others may be no better
        check.outcome = True
        await asyncio.sleep(4)
        assert reported(fake).keys() == {"worked_s"}
    assert {round(b - a, 3) for a, b in itertools.pairwise(check.called_at)} == {3}
    assert caplog.text.count("health_check_failed") == 1


async def test_the_leader_learns_at_once_of_the_check_and_of_its_first_result(fake):
    began_at = fake.clock()
    async with fake.new_executor(health=Check(takes_s=0.5)) as executor:
        assert fake.clock() == began_at
        await asyncio.sleep(0.1)
        assert "has not passed" in executor.health().reason
        await asyncio.sleep(0.5)
        assert [one.get("health") for one in fake.heartbeats] == [{}, {"worked_s": 0}]


async def test_the_reason_for_a_cut_off_names_the_check_until_the_return(fake):
    async with fake.new_executor(health=(check := Check())) as executor:
        await asyncio.sleep(1)
        check.outcome = False
        await asyncio.sleep(5)
        fake.flags |= {"is_cut_off": True, "cut_off_cause": "unhealthy"}
        for check.outcome in (False, True):
            await asyncio.sleep(10)
            assert "`health` function has failed" in executor.health().reason
        fake.flags["is_cut_off"] = False
        await until(lambda: executor.health().is_ready)


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("unreachable", "cannot reach its peers"),
        ("no_store", "cannot reach its store"),
        ("unhealthy", "`health` function has failed"),
        ("never_healthy", "has not seen the `health` function pass"),
        ("of_a_later_release", "cannot reach its peers"),
    ],
)
async def test_the_reason_is_the_cause_that_the_leader_names(fake, cause, reason):
    async with fake.new_executor(health=Check()) as executor:
        await asyncio.sleep(5)
        fake.flags |= {"is_cut_off": True, "cut_off_cause": cause}
        await asyncio.sleep(5)
        assert reason in executor.health().reason


@pytest.mark.parametrize("outcome", [True, False])
async def test_an_exit_ends_the_calls_and_keeps_the_last_result(fake, outcome):
    async def slow_stop(_shard):
        await asyncio.sleep(20)

    check = Check(outcome)
    async with fake.new_executor(health=check, on_stop=slow_stop) as executor:
        fake.assign(a=(1, "run"))
        await until(executor.running)
        await asyncio.sleep(4)
        calls, check.outcome, left_at = len(check.called_at), not outcome, fake.clock()
    assert fake.clock() >= left_at + 20
    assert len(check.called_at) == calls
    assert ("error" not in reported(fake)) == outcome
    assert reported(fake).get("failing_s", 0) < 5  # or the leader would cut it off


class HungThreads:
    """A plain check. Its calls hang for as long as the test runs, until `is_repaired`."""

    def __init__(self):
        self.count, self.is_repaired, self.may_end = 0, False, threading.Event()

    def __call__(self):
        if not self.is_repaired:
            self.count += 1
            self.may_end.wait()

    async def in_pool(self):
        await asyncio.to_thread(self)

    async def with_own_timeout(self):
        await asyncio.wait_for(asyncio.to_thread(self), 1)


@pytest.fixture
def hung(monkeypatch):
    monkeypatch.setattr(virtual_time_module, "THREAD_PATIENCE_S", 0.2)
    yield (check := HungThreads())
    check.may_end.set()


@pytest.mark.heavy
@pytest.mark.parametrize("form", ["__call__", "in_pool", "with_own_timeout"])
async def test_hung_threads_neither_pile_up_nor_prevent_the_return(fake, hung, form):
    async with fake.new_executor(health=getattr(hung, form)):
        await asyncio.sleep(HUNG_WAIT_S)
        assert hung.count == 1
        await asyncio.sleep(3 * HUNG_WAIT_S)
        assert hung.count == 2
        assert reported(fake)["failing_s"] > 3 * HUNG_WAIT_S
        hung.is_repaired = True
        await until(lambda: "error" not in reported(fake), within_s=2 * HUNG_WAIT_S)
        hung.may_end.set()


async def test_the_calls_resume_when_a_hung_thread_returns(fake, hung):
    async with fake.new_executor(health=hung):
        await until(lambda: (reported(fake) or {}).get("error") == TIMED_OUT)
        hung.may_end.set()
        await until(lambda: "error" not in reported(fake), within_s=HUNG_WAIT_S / 2)


async def test_a_call_that_ignores_its_cancellation_is_not_repeated_meanwhile(fake):
    calls = []

    async def check():
        calls.append(1)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1000)
        await asyncio.sleep(30)

    async with fake.new_executor(health=check):
        await asyncio.sleep(34)
        assert (len(calls), reported(fake)["error"]) == (1, TIMED_OUT)
        await asyncio.sleep(3)
        assert (len(calls), reported(fake)["error"]) == (2, TIMED_OUT)
    await asyncio.sleep(31)


def generator():
    yield


@pytest.mark.parametrize("health", [True, "/health", lambda _request: True, generator])
def test_anything_but_a_function_without_arguments_is_rejected(health):
    with pytest.raises(TypeError, match="health must be a plain or async function"):
        Executor("127.0.0.1:1", namespace="a", health=health)
