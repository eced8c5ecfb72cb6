"""Runs each row of the table on real processes, with `cluster check` and the shipped alerts."""

import inspect

import pytest

from tests.metrics.configs import RULES
from tests.metrics.promtool import needs_promtool
from tests.system.faults.recording import RATE_SCRAPES
from tests.system.faults.site import running_site
from tests.system.faults.table import FAULTS, HARMLESS, REMINDERS

pytestmark = [needs_promtool, pytest.mark.timeout(400)]

IN_EVERY_RUN = {"last_executor_is_killed", "host_loses_the_database", "database_restarts"}


def rows_of(table):
    return [
        pytest.param(row, id=name, marks=() if name in IN_EVERY_RUN else pytest.mark.slow)
        for name, row in table.items()
    ]


def test_every_alert_has_a_row_that_fires_it():
    fired = {alert for row in (FAULTS | REMINDERS).values() for alert in row.alerts}
    assert fired == set(RULES)
    assert IN_EVERY_RUN.issubset(FAULTS | HARMLESS)


def test_no_reminder_pages():
    for row in REMINDERS.values():
        assert {RULES[alert]["labels"]["severity"] for alert in row.alerts} == {"ticket"}


@pytest.mark.parametrize("row", rows_of(FAULTS))
async def test_a_fault_fails_the_check_and_fires_its_alerts_while_it_lasts(tmp_path, row):
    async with running_site(tmp_path, **row.site) as site:
        recording, steps = site.recording, row.run(site)
        has_repair = inspect.isasyncgen(steps)
        await (anext(steps) if has_repair else steps)
        assert (await site.wait_for_check(row.warning)).status in {1, 2}
        await site.wait_for_scrapes(RATE_SCRAPES)
        recording.extend(row.minutes)
        recording.expect_firing(row.alerts)
        recording.expect_no_page(besides=row.alerts)
        if has_repair:
            await anext(steps, None)
            await site.wait_for_check()
            await site.wait_for_scrapes(RATE_SCRAPES)
            recording.extend(minutes=2)
            recording.expect_no_page()
    recording.verify(tmp_path)


@pytest.mark.parametrize("row", rows_of(REMINDERS))
async def test_a_reminder_opens_a_ticket_and_leaves_the_check_ok(tmp_path, row):
    async with running_site(tmp_path, **row.site) as site:
        await row.run(site)
        await site.wait_for_scrapes(RATE_SCRAPES)
        await site.wait_for_check()
        site.recording.extend(row.minutes)
        site.recording.expect_firing(row.alerts)
        site.recording.expect_no_page(so_far=True)
    site.recording.verify(tmp_path)


@pytest.mark.parametrize("row", rows_of(HARMLESS))
async def test_a_harmless_event_never_pages(tmp_path, row):
    async with running_site(tmp_path, **row.site) as site:
        await row.run(site)
        await site.wait_for_check()
        await site.wait_for_scrapes(RATE_SCRAPES)
        site.recording.extend(row.minutes)
        site.recording.expect_no_page(so_far=True)
    site.recording.verify(tmp_path)
