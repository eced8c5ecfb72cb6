"""The recipe for a DuckDB file per tenant keeps every row, within its limit on open files.

`service` runs it in the uvicorn workers "w0" and "w1", here with two open files each.
"""

import asyncio
import signal
from pathlib import Path

import aiohttp
import pytest

from shard_coordinator import errors
from tests.recipes.conftest import read_recipe
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

TENANTS = [f"t{number}" for number in range(8)]


@pytest.fixture(autouse=True)
def _needs_duckdb():
    pytest.importorskip("duckdb", reason="run `make test-recipes`")


def has_open_file(pid):
    return any(file.resolve().name == "events.duckdb" for file in Path(f"/proc/{pid}/fd").iterdir())


@pytest.fixture
async def add_event(service):
    """Starts the recipe. The function returns a tenant's number of rows, or an error's status."""
    for tenant in TENANTS:
        (service.servers.folder / "tenants" / tenant).mkdir(parents=True)
    source = read_recipe("A database file per tenant").replace("max_shards=100", "max_shards=2")
    await service.run_source(source, worker_count=2)
    async with aiohttp.ClientSession() as http:

        async def add(tenant, via="w0"):
            url = f"http://127.0.0.1:{service.ports[via]}/t/{tenant}/events?name=click"
            async with http.post(url) as response:
                return await response.json() if response.ok else f"status {response.status}"

        yield add


async def test_more_tenants_than_open_files_keep_their_rows_and_are_compacted(service, add_event):
    for count in (1, 2):
        assert [await add_event(tenant) for tenant in TENANTS] == [count] * len(TENANTS)
    assert await add_event("unknown") == "status 404"
    logs = list(service.servers.folder.glob("tenants/*/*.wal"))  # only an open file has one
    assert 0 < len(logs) <= 4

    async def run_job(tenant):
        try:
            run = await service.operator.run_job("nightly", "compact", tenant)
        except errors.NotFound, errors.Unassigned:  # its namespace is still starting
            return None
        return await service.operator.wait_job_run("nightly", run)

    for tenant in ("t7", "t0"):  # one is open, and one is not
        run = await until(lambda tenant=tenant: run_job(tenant), within_s=60)
        assert (run.state, run.error) == ("succeeded", None)
        assert not list(service.servers.folder.glob(f"tenants/{tenant}/*.wal"))
        assert await add_event(tenant) == 3


async def test_no_worker_opens_the_file_of_a_frozen_owner(service, add_event):
    assert await add_event("t0") == 1
    processes = service.servers.processes
    owner, other = ("w0", "w1") if has_open_file(processes.running["w0"].pid) else ("w1", "w0")
    processes.send_signal(owner, signal.SIGSTOP)
    try:
        await service.servers.wait_for_log(other, "Could not set lock")
        assert await add_event("t0", via=other) == "status 503"
    finally:
        processes.send_signal(owner, signal.SIGCONT)

    async def add_if_available():
        return (count := await add_event("t0", via=other)) != "status 503" and count

    assert await until(add_if_available, within_s=120) == 2


async def test_no_confirmed_row_is_lost_in_a_drain_and_a_kill(service, add_event):
    """The file has no server that could be down."""

    def owner():
        running = service.servers.processes.running
        return next((name for name in service.ports if has_open_file(running[name].pid)), None)

    assert await add_event("t0") == 1
    drained = owner()
    (killed,) = service.ports.keys() - {drained}
    executor = (await service.operator.shard("tenants", "t0")).executor

    async def drain():
        view = await service.operator.drain_executor("tenants", executor, reason="test", force=True)
        await service.operator.wait_drained("tenants", view.id)

    count, draining = 1, asyncio.create_task(drain())
    while not draining.done():
        count += 1
        assert await add_event("t0", via=drained) == count
    await draining
    assert await add_event("t0", via=drained) == count + 1
    assert owner() == killed

    await service.operator.undrain_executor("tenants", executor)
    await service.kill_worker(killed)

    async def add_if_available():
        return isinstance(rows := await add_event("t0", via=drained), int) and rows

    assert await until(add_if_available, within_s=120) == count + 2
