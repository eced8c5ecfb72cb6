"""The fixture of the tests of scheduled jobs."""

import pytest

from tests.client.executor.jobs.site import running_site


@pytest.fixture
async def site():
    async with running_site() as site:
        yield site
