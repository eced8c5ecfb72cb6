"""Empties a `LocalCluster`, and intercepts the requests of a backup, restore or import."""

from shard_coordinator.transfer import operations
from shard_coordinator.transfer.backup_file import read_backup

NAMESPACE = "test"  # the one that a `LocalCluster` creates by default


async def replace_with_empty_cluster(cluster):
    """Replace the cluster with an empty one, without the namespace that `forget` recreates."""
    await cluster.forget()
    await cluster.operator().delete_namespace(NAMESPACE, force=True)


def sender_with_hook(operator, before_request):
    """Return a `send` for the functions in `operations`, which first awaits the hook."""

    async def send(call, timeout_s=None):
        await before_request(call)
        return await operator.connection.send(call, timeout_s=timeout_s or 10)

    return send


async def restore_with_hook(operator, path, *, before_request, replace=False):
    """Like `operator.restore_backup`, but await `before_request(call)` before each request."""
    backup, _ = read_backup(path)
    send = sender_with_hook(operator, before_request)
    return await operations.restore(send, backup, dry_run=False, replace=replace)


def is_write(call):
    """Whether a request changes the cluster. Dry runs are marked by a query."""
    return call.method != "GET" and not call.query
