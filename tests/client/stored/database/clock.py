"""Puts the waits of a `SqlStore` on the virtual time of a `LocalCluster`."""

import types

from shard_coordinator.stored.database import deletions, pool, sql, table


def follow_cluster_clock(monkeypatch, cluster):
    """Otherwise the store would wait in real time for a write whose outcome is in doubt."""
    for module in (deletions, pool, sql, table):
        monkeypatch.setattr(module, "time", types.SimpleNamespace(monotonic=cluster.now))
