"""Decides when a restore must leave a namespace's executors alone, and explains why.

A restore can make the namespace a *standby*: it forgets its executors, and gives their shards to
new ones after one lease. That is safe only if the old executors stop when their leases end. With
`on_lease_loss = "continue"` they keep running, and only the pause after a mass failure (the *hold*)
keeps their shards from running twice.

An operator who restores another cluster's backup is switching the service between clusters, and the
manual has them stop the old executors first. An operator who restores this cluster's own backup may
only want to undo a change, while its executors are cut off but alive. That restore must therefore
not end the hold. It could do so by making a standby, or by bringing back an earlier policy.
"""

from typing import Any, Final

import msgspec

from shard_coordinator import views
from shard_coordinator.admin.transfer.records import Backup
from shard_coordinator.wire.protocol import decoded, encoded

EXECUTORS_RESPOND: Final = (
    "its executors still respond; for a standby, stop them, wait for one lease, and repeat"
    " the restore"
)
_HOLD_FIELDS: Final = (
    "on_lease_loss",
    "mass_failure_hold_s",
    "mass_failure_ratio",
    "lease_ttl_s",
    "heartbeat_interval_s",  # the lease limits it
)


def why_executors_stay(view: views.NamespaceView, own_backup: Backup, *, replace: bool) -> str:
    """Return why a restore of the cluster's own backup keeps even unresponsive executors, or ""."""
    if not replace:
        return "the cluster's own backup makes a standby only with --replace"
    # Executors that are cut off have not learned of a change to `stop` since the backup.
    policies = (view.policy.on_lease_loss, _settings(own_backup)["policy"].get("on_lease_loss"))
    if view.executors and "continue" in policies:
        return (
            "with on_lease_loss=continue, its executors may still run their shards; stop them,"
            " wait for one lease, run `shardctl mass-failure proceed` if failover is paused, and"
            " repeat the restore"
        )
    return ""


def is_held(view: views.NamespaceView) -> bool:
    """Whether a mass failure has paused the namespace's failover."""
    return any(alarm.state == "holding" for alarm in view.alarms)


def preserve_hold(view: views.NamespaceView, own_backup: Backup) -> tuple[Backup, list[str]]:
    """Return the backup without policy changes that could end the hold, and the fields kept."""
    if not is_held(view) or view.policy.on_lease_loss != "continue":
        return own_backup, []
    settings = _settings(own_backup)
    saved = msgspec.convert(settings["policy"], views.Policy)
    kept = [name for name in _HOLD_FIELDS if getattr(saved, name) != getattr(view.policy, name)]
    settings["policy"] |= {name: getattr(view.policy, name) for name in kept}
    first = msgspec.structs.replace(own_backup.parts[0], settings=msgspec.Raw(encoded(settings)))
    return msgspec.structs.replace(own_backup, parts=[first, *own_backup.parts[1:]]), kept


def _settings(backup: Backup) -> dict[str, Any]:
    return decoded(bytes(backup.parts[0].settings), dict[str, Any])
