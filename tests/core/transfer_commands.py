"""Builds the commands of imports and restores."""

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from tests.core.command_builders import NS

NOW_MS = 100
COMMON_FIELDS = {"namespace": NS, "by": "ops", "at_ms": NOW_MS}
BEGIN_RESTORE = commands.BeginRestore(
    **COMMON_FIELDS, kind=NamespaceKind.FIXED, shard_count=3, policy=Policy(), pause=None
)


END_RESTORE = commands.EndRestore(**COMMON_FIELDS)
FAR_FUTURE_MS = 2**50


def import_command(*rows, wait_until_ms=FAR_FUTURE_MS):
    return commands.ImportShards(**COMMON_FIELDS, shards=rows, wait_until_ms=wait_until_ms)


def restore_command(*rows, drains=(), cordons=()):
    return commands.RestoreRecords(**COMMON_FIELDS, shards=rows, drains=drains, cordons=cordons)
