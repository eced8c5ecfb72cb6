"""Builds executor records for the tests of the demo's ownership and lookup checks.

The demo runs a cluster, and afterwards checks what its executors recorded. An `Activity` is one
such record. Its `kind` is a shard's "start", "stop" or new "epoch", or "lease" for a renewal. Its
`until` is the end of the executor's lease as the executor knew it then.
"""

from coordinator.demo.ownership import Activity


def activity(kind, executor, *, at, key="k", epoch=0, lease_until=None, incarnation="1"):
    """By default, it concerns the shard "k", and the lease ends 3 s later."""
    return Activity(
        kind,
        at=at,
        executor=executor,
        incarnation=incarnation,
        key="" if kind == "lease" else key,
        epoch=epoch,
        until=at + 3.0 if lease_until is None else lease_until,
    )
