"""How the dashboard shows the scheduled jobs of a real worker."""

import asyncio
import shlex
from urllib.parse import quote, urlencode

import pytest

from shard_coordinator import Executor
from tests.api.client import namespace_name, ready_node_and_client
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    find_overflowing_elements,
    read_table,
    read_text,
    wait_for_script,
    wait_until_live,
)
from tests.client.cli.running import shardctl_at
from tests.waiting import until

pytestmark = BROWSER_MARKS

JOB = "<i>sync</i> 'all'"
BAD, HUNG = "<b>acme</b>", "<u>globex</u>"
ERROR = "<img src=x onerror=alert(1)> " + "x" * 150
MARKUP = ":is(#jobs, #detail) :is(i, b, u, img)"


def create_worker(url, namespace):
    executor = Executor(url, namespace=namespace, keys=[BAD, HUNG, "initech"], leave_timeout_s=0.05)

    @executor.job(every=1, name=JOB)
    async def sync(shard):
        if shard.key == BAD:
            raise LookupError(ERROR)
        if shard.key == HUNG:
            await asyncio.Event().wait()

    @executor.job(cron="0 9 29 2 *", timezone="Europe/Paris")
    async def report(_shard): ...

    return executor


async def test_jobs_are_listed_with_their_names_and_errors_as_text(open_tab, save_screenshot):
    async with (
        ready_node_and_client() as (_, api),
        create_worker(api.base_url, namespace_name(await api.create_namespace())),
    ):
        tab = await open_tab(api.base_url)
        await wait_for_script(tab, "document.querySelectorAll('#jobs td.bad').length === 2")
        await save_screenshot(tab.page, "jobs")
        jobs = await read_table(tab, "jobs")
        assert "Europe/Paris" in jobs["report"]["Schedule"]
        assert [jobs[JOB][title] for title in ("Shards", "Late", "Failing")] == ["3", "1", "1"]
        notes = jobs[JOB]["Longest run and last error"]
        assert f"{HUNG} has run for" in notes
        assert f"{BAD} failed: LookupError: {ERROR}" in notes

        await tab.page.click("#jobs td.name button")
        await tab.page.wait_for_selector("#job-states tr")
        await save_screenshot(tab.page, "job")
        shards = await read_table(tab, "job-states")
        assert list(shards) == [BAD, HUNG, "initech"]
        assert "late" in shards[HUNG]["State"]
        assert await tab.page.locator(MARKUP).count() == 0

        await tab.page.set_viewport_size({"width": 380, "height": 800})
        await tab.page.click("#job-states button")
        await tab.page.wait_for_selector("#detail .facts")
        assert ERROR in (await read_table(tab, "job-states"))[JOB]["Error"]
        command = await read_text(tab, "#detail .command code >> nth=2")
        assert shlex.split(command)[3:] == ["job", "run", JOB, BAD, "--wait"]
        assert await tab.page.locator(MARKUP).count() == 0
        assert await find_overflowing_elements(tab) == []
        assert tab.errors == []


@pytest.mark.parametrize(
    ("key", "job"), [("-1001234567890", "sync"), ("--help", "sync"), ("it's  $HOME", "-n")]
)
async def test_the_suggested_commands_work_as_they_are_shown(open_tab, key, job):
    async with ready_node_and_client() as (_, api):
        path = await api.create_namespace()
        executor = Executor(api.base_url, namespace=namespace_name(path), keys=[key])

        @executor.job(every=1, name=job)
        async def run(_shard): ...

        async def has_record():
            return (await api.get(f"{path}/shards/{quote(key)}")).body.get("jobs")

        async def read_commands(expected, **subject):
            tab = await open_tab(
                f"{api.base_url}/#{urlencode({'ns': namespace_name(path), **subject})}"
            )
            commands = tab.page.locator("#detail code", has_text="shardctl -n")

            async def read_if_complete():  # the dialog is drawn again when the placement arrives
                lines = await commands.all_inner_texts()
                return any(expected in line for line in lines) and lines

            return await until(read_if_complete, TIMEOUT_S)

        async with executor:
            # A dialog shows what the leader knew when it opened. A run is recorded seconds later.
            await until(has_record, TIMEOUT_S)
            (list_job,) = await read_commands("job list", job=job)
            inspect, park, run_job = await read_commands("job run", shard=key)
            for line in (list_job, inspect, run_job, park):
                result = await shardctl_at(api.base_url, line.removeprefix("shardctl"))
                assert result.status == 0, result.err
                assert "Usage:" not in result.out
                assert key in result.out + result.err


async def test_the_page_stays_live_under_a_leader_without_the_route(open_tab):
    async with ready_node_and_client() as (_, api):
        await api.join(await api.create_namespace(), "e1")
        tab = await open_tab("about:blank")
        problem = {"reason": "route_not_found"}
        await tab.page.route("**/jobs", lambda route: route.fulfill(status=404, json=problem))
        async with tab.page.expect_request("**/balance/plan"):  # follows a successful refresh
            await tab.page.goto(api.base_url)
        await wait_until_live(tab)
        assert await tab.page.is_hidden("#jobs-card")
