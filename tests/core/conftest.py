"""A fixture for the controller's tests of pools and ceilings."""

import pytest

from tests.core.limit_checks import check_limits_on_commit


@pytest.fixture
def fail_on_pool_or_ceiling_violation():
    """Fail the test if any command gives a shard to an executor against a pool or a ceiling."""
    with check_limits_on_commit(pytest.fail):
        yield
