"""The rigs that run several supervised fleets at a time."""

import asyncio
import signal

from bench import hosts, together
from tests.waiting import until

IDLE_PROGRAM = ["code"]  # waits for its input


async def test_a_killed_program_is_restarted_and_a_stopped_one_is_not(tmp_path, monkeypatch):
    monkeypatch.setattr(hosts, "RESTART_S", 0)
    async with hosts.empty_hosts(tmp_path) as fleet:
        for host in ("killed", "stopped"):
            await fleet.start(host, IDLE_PROGRAM)
        first_pid = fleet.pids["killed"]
        await fleet.stop("stopped", signal.SIGKILL)
        await fleet.kill_and_wait("killed")
        await until(lambda: "killed" in fleet.pids, 60)
        assert fleet.pids["killed"] != first_pid
        assert "stopped" not in fleet.pids


async def test_runs_overlap_keep_their_order_and_outlast_a_failed_one(tmp_path, monkeypatch):
    monkeypatch.setattr(together, "START_GAP_S", 0)
    last_has_run = asyncio.Event()

    async def play(_folder, run):
        if run == "first":
            await last_has_run.wait()
        if run == "broken":
            raise RuntimeError("no server")
        last_has_run.set()
        return len(run)

    runs = ["first", "broken", "last"]
    outcomes, failures = await together.run_together(tmp_path, runs, play, at_once=2)
    assert outcomes == [("first", 5), ("last", 4)]
    assert failures == ["broken: RuntimeError('no server')"]
