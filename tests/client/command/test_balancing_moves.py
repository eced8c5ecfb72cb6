"""A balancing move waits for a command that finishes its job. Other stops keep their time limit.

The commands are real processes. The default stop timeout is shortened to 0.2 s.
"""

import asyncio
import contextlib
from functools import partial

import pytest

from shard_coordinator import Executor, blocking, run_command
from shard_coordinator.command import ending, runner
from shard_coordinator.executor.shards import work
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="session")]

# After SIGTERM, its job lasts until the test creates the file `done`.
SCRIPT = """
trap 'echo "$1 asked" >> log; asked=1' TERM
echo "$1 runs" >> log
for _ in $(seq 1200); do
    [ "$asked" ] && [ -e done ] && echo "$1 finished" >> log && exit
    sleep 0.1 & wait $!
done
"""


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch):
    monkeypatch.setattr(runner, "STOP_TIMEOUT_S", 0.2)


class Fleet:
    """Worker a runs two tenants, and then b joins."""

    def __init__(self, cluster, operator, namespace, folder):
        self.cluster, self.operator, self.namespace = cluster, operator, namespace
        self.folder = folder

    def log(self):
        path = self.folder / "log"
        return path.read_text().splitlines() if path.exists() else []

    def finish_jobs(self):
        (self.folder / "done").touch()

    async def events(self, kind):
        events = (await self.operator.events(self.namespace)).events
        return [event for event in events if event.kind == kind]

    def worker(self, name, run, stops_itself, options):
        executor = Executor(self.cluster.endpoints, namespace=self.namespace, name=name)
        command = ["sh", "-c", SCRIPT, "sh", name]
        task = partial(run, command=command, cwd=self.folder, **options)
        executor.task(task, stops_itself=stops_itself)
        return executor

    @contextlib.asynccontextmanager
    async def moving(self, run=run_command, *, stops_itself=False, **options):
        """Yield worker a, once balancing has asked one of its commands to stop."""
        policy = {"balancer": {"mode": "on", "by": "count"}}
        await self.operator.change_policy(self.namespace, policy)
        async with self.worker("a", run, stops_itself, options) as first:
            await self.operator.declare_shards(self.namespace, ["acme", "globex"])
            await until(lambda: self.log() == ["a runs"] * 2)
            async with self.worker("b", run, stops_itself, options):
                await until(lambda: "a asked" in self.log(), within_s=90)
                try:
                    yield first
                finally:
                    self.finish_jobs()


@pytest.fixture
def fleet(cluster, operator, namespace, tmp_path):
    return Fleet(cluster, operator, namespace, tmp_path)


@pytest.mark.parametrize(
    "options",
    [{}, {"run": blocking.run_command}, {"stops_itself": True, "ends_when_wanted": True}],
    ids=["task", "thread", "stops itself"],
)
async def test_the_next_owner_starts_once_the_job_has_finished(fleet, options):
    async with fleet.moving(**options):
        await asyncio.sleep(2)
        assert "b runs" not in fleet.log()
        fleet.finish_jobs()
        await until(lambda: "b runs" in fleet.log())
        assert fleet.log()[2:] == ["a asked", "a finished", "b runs"]
        assert not await fleet.events("stop_failed")


async def run_and_clean_up(shard, **options):
    try:
        await run_command(shard, **options)
    finally:
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    "options", [{}, {"run": run_and_clean_up, "stops_itself": True, "ends_when_wanted": True}]
)
async def test_a_command_that_never_ends_is_killed_and_its_shard_moves(fleet, monkeypatch, options):
    for module in (ending, runner):
        monkeypatch.setattr(module, "MOVE_WAIT_S", 3)
    monkeypatch.setattr(work, "_BALANCE_WAIT_S", 3)
    async with fleet.moving(**options):
        with contextlib.suppress(TimeoutError):
            await until(lambda: "b runs" in fleet.log())
        assert fleet.log()[2:] == ["a asked", "b runs"]
        assert not await fleet.events("handoff_aborted")
        assert "TimeoutExpired" in (await fleet.events("stop_failed"))[0].detail


async def test_the_users_own_timeout_also_limits_a_balancing_move(fleet):
    async with fleet.moving(stop_timeout_s=0.3):
        await until(lambda: "b runs" in fleet.log())
        assert "a finished" not in fleet.log()
        assert await fleet.events("stop_failed")


async def test_an_exit_kills_a_command_for_which_balancing_was_waiting(fleet):
    async with fleet.moving() as first:
        await first.leave()
        await until(lambda: fleet.log().count("b runs") == 2)
        assert "a finished" not in fleet.log()
        details = [event.detail for event in await fleet.events("stop_failed")]
        assert ["TimeoutExpired" in detail for detail in details] == [True, True], details


async def test_a_drain_kills_a_command_for_which_balancing_was_waiting(fleet):
    async with fleet.moving():
        await fleet.operator.drain_executor(fleet.namespace, "a", reason="test")
        await until(lambda: fleet.log().count("b runs") == 2)
        assert "a finished" not in fleet.log()
