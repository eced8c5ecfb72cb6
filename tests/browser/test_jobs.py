"""How the dashboard shows the scheduled jobs of a real worker."""

import asyncio
import re
import shlex
from urllib.parse import urlencode

import pytest

from coordinator.core.queries.conditions import failed_jobs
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


async def test_the_commands_for_a_failing_job_run_it(open_tab, save_screenshot, monkeypatch):
    monkeypatch.setattr(failed_jobs, "FAILING_MIN_S", 1.0)
    key, is_repaired = "-o'brien  `x`", False
    async with ready_node_and_client() as (_, api):
        namespace = namespace_name(await api.create_namespace())
        executor = Executor(
            api.base_url, namespace=namespace, keys=[key, "b"], leave_timeout_s=0.05
        )

        @executor.job(every=1, name=JOB)
        async def sync(shard):
            if shard.key == key and not is_repaired:
                raise LookupError("revoked")

        async with executor:
            tab = await open_tab(api.base_url, width=390)
            hold = tab.page.locator("#holds li", has_text=f"such as {key}")
            await hold.wait_for()
            await save_screenshot(tab.page, "holds-on-a-phone")
            lines = await hold.locator("code").all_inner_texts()
            is_repaired = True
            results = [await run_as_shown(line) for line in lines]
            assert [result.status for result in results] == [0, 0], results
            assert all(key in result.out + result.err for result in results)


async def test_a_job_that_waits_for_a_slot_names_its_shard(open_tab, save_screenshot):
    async with ready_node_and_client() as (_, api):
        namespace = namespace_name(await api.create_namespace())
        executor = Executor(
            api.base_url,
            namespace=namespace,
            keys=["acme"],
            max_concurrent_jobs=1,
            leave_timeout_s=0.05,
        )
        for name in ("sync", "report"):
            executor.job(every=1, name=name)(hang)
        async with executor:
            tab = await open_tab(api.base_url)
            waiting = tab.page.locator("#jobs tr:has(td.bad):has(td:nth-child(4):text-is('0'))")
            assert re.search(r"acme is \d+ s late", await waiting.inner_text())
            await save_screenshot(tab.page, "late-job")
            listed = await run_as_shown(
                f"shardctl --endpoints {api.base_url} -n {namespace} job list"
            )
            assert all("acme" in line for line in listed.lines[1:3]), listed


async def hang(_shard):
    await asyncio.Event().wait()


async def test_no_cell_of_a_jobs_dialog_is_cut_off_on_a_phone(open_tab, save_screenshot):
    async with (
        ready_node_and_client() as (_, api),
        create_worker(api.base_url, namespace := namespace_name(await api.create_namespace())),
    ):
        tab = await open_tab(
            f"{api.base_url}/#{urlencode({'ns': namespace, 'job': JOB})}", width=390
        )
        await tab.page.wait_for_selector("#job-states td:has-text('running for')")
        await save_screenshot(tab.page, "job-on-a-phone")
        cells = tab.page.locator("#job-states td")
        assert await cells.evaluate_all("all => all.every(td => td.scrollWidth <= td.clientWidth)")
