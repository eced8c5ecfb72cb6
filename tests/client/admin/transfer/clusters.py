"""Empties a `LocalCluster`, and intercepts the requests of a backup, restore or import.

A *backup* saves namespaces to a file, a *restore* loads that file into a cluster, and an *import*
creates shards from a list. Each takes several requests, and the tests use a hook to interfere
between two of them. A `LocalCluster` is the kit's in-process coordinator, and its `forget` loses
all data.
"""

from shard_coordinator.admin.transfer import operations
from shard_coordinator.admin.transfer.backup_file import read_backup

NAMESPACE = "test"  # the one that a `LocalCluster` creates by default


async def replace_with_empty_cluster(cluster):
    """Replace the cluster with an empty one, without the namespace that `forget` recreates."""
    await cluster.forget()
    await cluster.operator().delete_namespace(NAMESPACE, force=True)


def sender_with_hook(operator, before_request):
    """Return the function by which `operations` sends a request. It first awaits the hook."""

    async def send(call, timeout_s=None):
        await before_request(call)
        return await operator.connection.send(call, timeout_s=timeout_s or 10)

    return send


async def restore_with_hook(operator, path, *, before_request, replace=False):
    """Like `operator.restore_backup`, but await `before_request(call)` before each request.

    With `replace`, the restore also removes the pins, drains and the like that the backup lacks.
    """
    backup, _ = read_backup(path)
    send = sender_with_hook(operator, before_request)
    return await operations.restore(send, backup, dry_run=False, replace=replace)


def is_write(call):
    """Whether a request changes the cluster."""
    return call.method != "GET" and "dry_run" not in dict(call.query)
