"""How the dashboard shows the scheduled jobs of a real worker."""

import asyncio
import shlex
from urllib.parse import urlencode

import pytest

from shard_coordinator import Executor
from tests.api.client import namespace_name, ready_node_and_client
from tests.browser.page import (
    BROWSER_MARKS,
    TIMEOUT_S,
    find_overflowing_elements,
    read_commands,
    read_table,
    wait_for_script,
    wait_until_live,
)
from tests.browser.shell import run_as_shown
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
        notes = jobs[JOB]["Longest run, longest wait and last error"]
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
        command = (await read_commands(tab))[f"run {JOB}"]
        assert shlex.split(command)[5:] == ["job", "run", JOB, BAD, "--wait"]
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

        async def open_commands(expected, **subject):
            tab = await open_tab(
                f"{api.base_url}/#{urlencode({'ns': namespace_name(path), **subject})}"
            )

            async def is_offered():
                return expected in await read_commands(tab)

            await until(is_offered, TIMEOUT_S)
            if "shard" in subject:
                await tab.page.fill("#detail-reason", "-it's  $HOME")
            return await read_commands(tab)

        async with executor:
            commands = await open_commands(f"run {job}", shard=key)
            commands |= await open_commands("list", job=job)
            for name in ("list", "inspect", f"run {job}", "drain"):
                result = await run_as_shown(commands[name])
                assert result.status == 0, result.err
                assert "Usage:" not in result.out
                assert key in result.out + result.err


async def test_jobs_that_cannot_be_read_show_their_time_on_a_live_page(open_tab):
    async with (
        ready_node_and_client() as (_, api),
        create_worker(api.base_url, namespace_name(await api.create_namespace())),
    ):
        tab = await open_tab(api.base_url)
        await tab.page.wait_for_selector("#jobs tr")
        problem = {"reason": "overloaded"}
        await tab.page.route("**/jobs", lambda route: route.fulfill(status=503, json=problem))
        await tab.page.wait_for_selector("#jobs-title:has-text('as of')")
        await wait_until_live(tab)
