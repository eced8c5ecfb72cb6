"""Decides when a restore must leave a namespace's executors alone, and explains why.

A standby forgets its executors, and starts their shards after one lease. That is safe only if they
stop with their leases. With `on_lease_loss = "continue"` they do not, and only the mass-failure
hold keeps their shards from running twice. Another cluster's backup says that the fleet has moved
there. The cluster's own backup says nothing about the fleet, so it must not end that hold, either
by making a standby or by bringing back an earlier policy.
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


def why_executors_stay(view: views.NamespaceView, own: Backup, *, replace: bool) -> str:
    """Return why a restore of the cluster's own backup keeps even unresponsive executors, or ""."""
    if not replace:
        return "the cluster's own backup makes a standby only with --replace"
    # Executors that are cut off have not learned of a change to `stop` since the backup.
    policies = (view.policy.on_lease_loss, _settings(own)["policy"].get("on_lease_loss"))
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


def preserve_hold(view: views.NamespaceView, own: Backup) -> tuple[Backup, list[str]]:
    """Return the backup without policy changes that could end the hold, and the fields kept."""
    if not is_held(view) or view.policy.on_lease_loss != "continue":
        return own, []
    settings = _settings(own)
    saved = msgspec.convert(settings["policy"], views.Policy)
    kept = [name for name in _HOLD_FIELDS if getattr(saved, name) != getattr(view.policy, name)]
    settings["policy"] |= {name: getattr(view.policy, name) for name in kept}
    first = msgspec.structs.replace(own.parts[0], settings=msgspec.Raw(encoded(settings)))
    return msgspec.structs.replace(own, parts=[first, *own.parts[1:]]), kept


def _settings(copy: Backup) -> dict[str, Any]:
    return decoded(bytes(copy.parts[0].settings), dict[str, Any])
