"""Which of the Django connections that shards share are tested and closed."""

from unittest.mock import Mock

import pytest

from shard_coordinator._support.frameworks.django import connections

HEALTHY = {"errors_occurred": False, "in_atomic_block": False, "autocommit": True}
FAILED = HEALTHY | {"errors_occurred": True}


@pytest.mark.parametrize(
    ("state", "checks_idle", "is_usable", "pings", "closes"),
    [
        pytest.param(HEALTHY, False, True, 0, 0, id="healthy"),
        pytest.param(FAILED, False, True, 1, 0, id="healthy_after_a_failed_query"),
        pytest.param(FAILED | {"connection": None}, True, False, 0, 0, id="closed"),
        pytest.param(FAILED, False, False, 1, 1, id="broken"),
        pytest.param(HEALTHY, True, False, 1, 1, id="broken_while_idle"),
        pytest.param(FAILED | {"in_atomic_block": True}, True, False, 0, 0, id="before_a_rollback"),
        pytest.param(HEALTHY | {"autocommit": False}, True, False, 0, 0, id="before_a_commit"),
    ],
)
def test_only_a_broken_connection_is_closed(
    monkeypatch, *, state, checks_idle, is_usable, pings, closes
):
    pytest.importorskip("django")
    one, db = Mock(**state), Mock(Error=OSError)
    one.is_usable.return_value, db.connections.all.return_value = is_usable, [one]
    monkeypatch.setattr(connections, "django_db", lambda: db)
    connections.close_broken_connections(checks_idle=checks_idle)
    assert (one.is_usable.call_count, one.close.call_count) == (pings, closes)
