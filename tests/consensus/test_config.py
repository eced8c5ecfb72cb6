"""Invalid consensus settings are rejected, with the name of each setting that is wrong."""

import random

import pytest

from coordinator.consensus import ConsensusConfig, ConsensusError, ConsensusNode
from coordinator.consensus.base.interface import check_config
from tests.consensus.cluster import ListMachine


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"peers": {"n2": "127.0.0.1:1"}}, "not among its peers"),
        ({"election_timeout_s": (0.5, 0.5)}, "election_timeout_s"),
        ({"fallback_timeout_s": 0.5}, "fallback_timeout_s: must be below"),
        ({"fallback_timeout_s": 0.1}, "fallback_timeout_s: must exceed"),
        ({"ping_interval_s": 0.2}, "ping_interval_s"),
        ({"link_dead_after_s": 0.1}, "link_dead_after_s"),
        ({"tick_interval_s": 0.0}, "tick_interval_s"),
        ({"compaction_min_entries": 100_001}, "compaction_min_entries"),
    ],
    ids=str,
)
def test_invalid_settings_are_rejected_with_a_reason(changes, problem):
    fields = {"name": "n1", "peers": {"n1": "127.0.0.1:1"}, "api_url": "", **changes}
    with pytest.raises(ConsensusError, match=problem):
        ConsensusNode(ConsensusConfig(**fields), ListMachine(), rng=random.Random(1))


def test_all_wrong_settings_are_reported_at_once():
    config = ConsensusConfig(
        name="n1", peers={}, api_url="", tick_interval_s=9.0, compaction_min_entries=1
    )
    assert len(check_config(config)) == 3  # peers, tick interval and compaction size
