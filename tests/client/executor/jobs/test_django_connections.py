"""Which of Django's shared connections are closed after a failed async run."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shard_coordinator.executor.jobs.django_connections import _close_broken


@pytest.mark.parametrize(
    ("had_error", "is_open", "is_usable", "pings", "closes"),
    [
        pytest.param(False, True, True, 0, 0, id="healthy"),
        pytest.param(True, True, True, 1, 0, id="healthy_after_a_failed_query"),
        pytest.param(True, False, False, 0, 0, id="closed"),
        pytest.param(True, True, False, 1, 1, id="broken"),
    ],
)
def test_only_a_broken_connection_is_closed(had_error, is_open, is_usable, pings, closes):
    one = Mock(errors_occurred=had_error, connection=object() if is_open else None)
    one.is_usable.return_value = is_usable
    _close_broken(SimpleNamespace(connections=Mock(all=Mock(return_value=[one])), Error=OSError))
    assert (one.is_usable.call_count, one.close.call_count) == (pings, closes)
