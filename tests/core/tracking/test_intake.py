"""In a very large namespace, the leader may skip the shard lists of some heartbeats."""

import pytest

from coordinator.core.tracking import intake
from tests.core.builders import namespace_of, state_with


@pytest.mark.parametrize(("shard_count", "is_very_large"), [(10, False), (11, True)])
def test_a_namespace_is_very_large_above_a_rate_of_listed_shards(
    monkeypatch, shard_count, is_very_large
):
    monkeypatch.setattr(intake, "LISTED_PER_S_MAX", 5)  # 10 shards in a heartbeat interval of 2 s
    namespace = namespace_of(state_with(executors=1, shards=shard_count))
    assert intake.is_very_large(namespace) is is_very_large
