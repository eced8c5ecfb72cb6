"""Builds the commands that create the namespaces listed in the settings file.

A policy may need a log format that cannot be written yet, because a node is down or runs an older
version. The namespace is then created without those fields, and they are set later.
"""

from collections.abc import Mapping

from coordinator.config.policy import merged, with_implied_fields
from coordinator.config.settings import NamespaceSettings
from coordinator.core.commands import CreateNamespace, SetPolicy
from coordinator.core.model.policy import Policy
from coordinator.core.state_machine import ClusterState
from coordinator.store import added_fields


class ConfiguredNamespaces:
    """Tracks the configured namespaces and policy fields that this leader has yet to write."""

    def __init__(self, settings: Mapping[str, NamespaceSettings], state: ClusterState) -> None:
        self._missing: dict[str, NamespaceSettings] = {}
        self._wanted: dict[str, Policy] = {}
        for name, config in sorted(settings.items()):
            policy = merged(Policy(), config.policy)
            existing = state.namespaces.get(name)
            if existing is None:
                self._missing[name] = config
                self._wanted[name] = with_implied_fields(policy, config.policy)
            elif (
                existing.info.policy_version == 1
                or added_fields.format_needed(policy) > state.format
            ):
                # No operator can have set these fields. Implied values are left out: an upgrade
                # with unchanged settings must not raise the format and so prevent a rollback.
                self._wanted[name] = policy

    @property
    def missing(self) -> list[str]:
        """The namespaces that did not exist when the term began."""
        return list(self._missing)

    def create_command(self, name: str, readable: int, at_ms: int) -> CreateNamespace:
        """Build the command that creates a namespace, without fields above format `readable`."""
        config = self._missing[name]
        return CreateNamespace(
            namespace=name,
            kind=config.kind,
            shard_count=config.shard_count or 0,
            policy=added_fields.limited_to(self._wanted[name], readable),
            at_ms=at_ms,
        )

    def policy_commands(self, state: ClusterState, at_ms: int) -> list[SetPolicy]:
        """Build commands for deferred policy fields. Stop tracking namespaces that need none."""
        commands = []
        for name, wanted in self._wanted.items():
            if name not in state.namespaces:
                continue
            info = state.namespaces[name].info
            policy = added_fields.with_added_from(info.policy, wanted)
            if policy != info.policy:
                commands.append(
                    SetPolicy(
                        namespace=name,
                        policy=policy,
                        expected_version=info.policy_version,
                        at_ms=at_ms,
                        reason="from the settings file, now that every node supports it",
                    )
                )
        self._wanted = {command.namespace: self._wanted[command.namespace] for command in commands}
        return commands

    def forget(self, name: str) -> None:
        """Stop tracking a namespace, so that later policy changes by operators are kept."""
        del self._wanted[name]
