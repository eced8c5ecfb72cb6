"""A node warns of trouble that lasts for a minute, and stops one period after it ends."""

import pytest

from coordinator.store.stats import NodeStats
from coordinator.store.symptoms import PERIOD_S, PERIODS, Symptoms

HEARTBEAT = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"

TROUBLES = {
    "event loop": lambda stats: stats.loop_lag.observe(0.3),
    "disk": lambda stats: stats.syncs.observe(0.3),
    "commits": lambda stats: stats.commits.observe(0.6),
    "5xx": lambda stats: stats.responses.update({("/v1/namespaces", 503): 3}),
    "heartbeats": lambda stats: stats.responses.update({(HEARTBEAT, 409): 6}),
    "token": lambda stats: stats.rejected.update(forbidden=6),
    "limit": lambda stats: setattr(stats, "limit_use", lambda: 0.9),
}


class Node:
    def __init__(self):
        self.now = 0.0
        self.stats = NodeStats(lambda: self.now)
        self._symptoms = Symptoms(self.stats)

    def run(self, periods, trouble=lambda _stats: None):
        """Serve healthy traffic beside the trouble, and return the warnings."""
        for _ in range(periods):
            self.stats.limit_use = lambda: 0.5
            self.stats.responses[HEARTBEAT, 200] += 100
            self.stats.responses["/leader", 503] += 100
            for _ in range(50):
                self.stats.loop_lag.observe(0.25)
                self.stats.commits.observe(0.5)
            trouble(self.stats)
            self.now += PERIOD_S
            self._symptoms.update(self.now)
        return self.stats.warnings


@pytest.mark.parametrize("words", TROUBLES)
def test_only_uninterrupted_trouble_is_reported(words):
    node, trouble = Node(), TROUBLES[words]
    assert node.run(PERIODS - 1, trouble) == []
    assert node.run(1) == []
    assert node.run(PERIODS - 1, trouble) == []
    (warning,) = node.run(1, trouble)
    assert words in warning
    assert node.run(1) == []


def test_a_node_that_is_elected_three_times_in_a_minute_warns():
    def elect(stats):
        stats.leaderships += 1

    node = Node()
    assert node.run(2, elect) == []
    assert "leadership" in node.run(1, elect)[0]
    assert node.run(PERIODS - 2) == []


def test_a_slow_disk_that_is_rarely_used_gets_a_notice_for_a_minute():
    node = Node()
    assert node.run(1, TROUBLES["disk"]) == node.run(PERIODS - 1) == []
    assert node.stats.notices == ["its disk takes over 0.25 s to sync the journal"]
    node.run(1)
    assert node.stats.notices == []


@pytest.mark.parametrize(("code", "warns"), [(503, False), (500, True)])
def test_a_lookup_without_an_owner_is_no_fault_of_the_node(code, warns):
    responses = {("/v1/namespaces/{namespace}/shards/{key}/owner", code): 50}
    assert bool(Node().run(PERIODS, lambda stats: stats.responses.update(responses))) is warns
