"""Logs one warning for each field that does not come back as it was saved."""

import logging
from typing import Final

from shard_coordinator.codec.json_values import Path, path_text
from shard_coordinator.codec.parts import FieldName

_log: Final = logging.getLogger("shard_coordinator.stored")

# A dict's keys may be IDs without end. Paths that differ only in such keys form a group with a
# limit of its own, so that one large dict cannot use up the warnings of the other fields.
_PER_GROUP_MAX: Final = 20
_GROUPS_MAX: Final = 500


class FieldWarnings:
    """The warnings of one store for one log event."""

    def __init__(self, event: str, hint: str) -> None:
        self._event: Final = event
        self._hint: Final = hint
        self._groups: Final[dict[tuple[object, ...], set[tuple[object, ...]]]] = {}

    def warn(self, path: Path, what: str) -> None:
        """Log what was found at the path, unless that has been logged."""
        group = (what, *(step if isinstance(step, FieldName) else None for step in path))
        if group not in self._groups and len(self._groups) >= _GROUPS_MAX:
            return
        warned = self._groups.setdefault(group, set())
        field = tuple(step if isinstance(step, str) else None for step in path)
        if field not in warned and len(warned) < _PER_GROUP_MAX:
            warned.add(field)
            template = "%s field=%s found=%r hint=%r"
            _log.warning(template, self._event, path_text(path), what, self._hint)
