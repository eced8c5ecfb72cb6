"""Finds environment variables that were meant as settings but lack the double underscores."""

import re
from collections.abc import Iterable, Iterator

from msgspec import inspect

from coordinator.config.loader import ENVIRONMENT_PREFIX
from coordinator.config.settings import Settings


def misspelled_variables(names: Iterable[str]) -> dict[str, str]:
    """Map each such variable to its right name.

    Names that match no setting are left out: Kubernetes sets `SHARD_COORDINATOR_PORT` and others.
    """
    patterns = list(_patterns(inspect.type_info(Settings), "SHARD_+COORDINATOR"))
    corrections = {}
    for name in sorted(names):
        if name.upper().startswith("SHARD") and not name.startswith(ENVIRONMENT_PREFIX):
            matches = (re.fullmatch(pattern, name.upper()) for pattern in patterns)
            if match := next(filter(None, matches), None):
                corrections[name] = ENVIRONMENT_PREFIX + "__".join(match.groups())
    return corrections


def _patterns(schema: inspect.Type, prefix: str) -> Iterator[str]:
    """Yield a regular expression for each setting, with one group per part of its path."""
    if isinstance(schema, inspect.StructType):
        for field in schema.fields:
            yield from _patterns(field.type, f"{prefix}_+({field.name.upper()})")
        return
    if isinstance(schema, inspect.DictType):
        yield from _patterns(schema.value_type, f"{prefix}_+(.+?)")
    yield prefix
