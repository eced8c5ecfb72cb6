"""On real processes, one command names a slow tenant, a failing tenant and a slow host."""

import pytest

from tests.system.slow_fleet import busy_fleet, command_shows
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.mark.parametrize("way", ["calls", "middleware"])
async def test_the_list_of_executors_names_all_three_until_their_repair(tmp_path, way):
    async with busy_fleet(tmp_path, way) as url:
        await until(lambda: command_shows(url, [["slow"], ["bad"], ["host"]]), 60)
        (tmp_path / "repaired").touch()
        await until(lambda: command_shows(url, [[], [], []]), 120)
