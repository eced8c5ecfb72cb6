"""Finds what the settings say about an existing namespace, but the cluster does not use.

The settings only create a namespace. Applying them later would undo operators' changes, and the
policy would depend on which node leads. A difference is therefore reported, with its command.

Only the fields that the settings list are compared. A line that was deleted looks the same as a
value from an operator or a backup, which a command with the default would erase.
"""

import dataclasses
import shlex
from collections.abc import Iterator
from typing import Any

import msgspec

from coordinator.config.policy import merged
from coordinator.config.settings import NamespaceSettings
from coordinator.core.model.types import Namespace


def describe_unapplied(config: NamespaceSettings, info: Namespace) -> str:
    """Name the fields that differ and the command that applies them, or return "" if none does."""
    start = f"the settings of namespace {info.name} apply only when it is created"
    if (config.kind, config.shard_count or 0) != (info.kind, info.shard_count):
        return f"{start}, and its kind or shard_count differs; correct them, or use a new namespace"
    differences = [*_differences(info.policy, merged(info.policy, config.policy))]
    if not differences:
        return ""
    used = ", ".join(f"{path}={_text(value)}" for path, value, _ in differences)
    options = (shlex.quote(f"{path}={_text(value)}") for path, _, value in differences)
    command = " --set ".join([f"shardctl namespace update {info.name}", *options])
    return f"{start}, so it still has {used}; correct them, or apply them with `{command}`"


def _differences(used: Any, wanted: Any, prefix: str = "") -> Iterator[tuple[str, object, object]]:
    """Yield the path and both values of each field in which two policies, or sections, differ."""
    if used == wanted:
        return
    if not dataclasses.is_dataclass(used):
        yield prefix.removesuffix("."), used, wanted
        return
    for field in dataclasses.fields(used):
        name = field.name
        yield from _differences(getattr(used, name), getattr(wanted, name), f"{prefix}{name}.")


def _text(value: object) -> str:
    """Return a value as `--set` takes it."""
    return str(value) if isinstance(value, str) else msgspec.json.encode(value).decode()
