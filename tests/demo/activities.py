"""Builds the records that the demo's executors write, from which the demo checks ownership.

An `Activity` is a shard's start, stop or new epoch, or a lease renewal. Each notes the end of the
executor's lease as it knew it then.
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
