"""Describes failing shards to operators: their errors, grouped, and why they are parked."""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple

from coordinator.core.failures.trackers.last_errors import ERRORS_MAX, ShardError
from coordinator.core.model.shard import Shard, StrikeKind
from coordinator.core.tracking.soft_state import SoftState

FEW_SHARDS: Final = 3
FEW_SHARDS_RATIO: Final = 0.01
"""If no more than either of these break at about the same time, nobody is paged for them."""

LARGE_SHARE: Final = 0.2
"""While more of the shards are broken, and more than one, the page lasts."""

GROUPS_NAMED_MAX: Final = 2
"""Errors quoted in one message, which is a single line."""

MEMORY_ADVICE: Final = (
    "A crash without an error in the log may be a kill for lack of memory: then pass"
    " `memory_limit=` to the executors, or give them more memory."
)

VARIANTS_MAX: Final = 3
"""So many errors with one pattern are listed apart. Their numbers may be codes, and not IDs."""

_ERROR_IN_NOTE: Final = "; last error: "
_KEY_CHARS_MIN: Final = 4  # a shorter key is more likely a part of a word, or a status code
# UUIDs, addresses of objects, times of day, and numbers that are too long to be an error code.
_IDENTIFIER: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|0x[0-9a-f]+|\d\d:\d\d:[\d.]+|\d{5,}"
)
_URL_PATH: Final = re.compile(r"(?P<host>://[^\s/]+)/[^\s'\"]*")


class ErrorGroup(NamedTuple):
    """The shards that fail with the same error."""

    error: str
    """What is true of each: their error, or the pattern of their errors. Empty if it is unknown."""
    keys: list[str]
    first_error: str
    """The error of the first key."""


def last_error(soft: SoftState, shard: Shard, at_ms: int) -> ShardError | None:
    """The shard's last error. After an election, a parked shard's comes from its note."""
    owner = shard.executor or ""
    traffic = soft.traffic.of(owner)
    if traffic is not None and traffic.store_failing_s is not None:
        return ShardError(traffic.store_error, owner, at_ms)
    if (health := soft.health_checks.failing.get(owner)) is not None:
        return ShardError(f"the health check fails: {health.error}", owner, at_ms)
    error = soft.errors.get(shard.key)
    if error is not None or not shard.is_auto_parked:
        return error
    strike = shard.strikes[-1]
    if strike.kind is StrikeKind.CRASH:
        return ShardError("its executors keep crashing", strike.executor, strike.at_ms)
    text = shard.note.partition(_ERROR_IN_NOTE)[2]
    return ShardError(text, strike.executor, strike.at_ms) if text else None


def error_text(soft: SoftState, shard: Shard) -> str:
    """The text of `last_error`, or "" without one."""
    error = last_error(soft, shard, at_ms=0)
    return "" if error is None else error.text


@lru_cache(maxsize=ERRORS_MAX)  # every scrape groups the same errors again
def error_pattern(key: str, error: str) -> str:
    """The error without the parts that differ between shards that fail for the same reason."""
    if len(key) >= _KEY_CHARS_MIN:
        error = error.replace(key, "<key>")
    error = _URL_PATH.sub(r"\g<host>/<path>", error)
    return _IDENTIFIER.sub("<id>", error)


def group_by_error(soft: SoftState, shards: Iterable[Shard]) -> list[ErrorGroup]:
    """Group the shards, commonest error first. Many similar errors form one group."""
    by_pattern: dict[str, dict[str, list[str]]] = {}
    for shard in sorted(shards, key=lambda shard: shard.key):
        text = error_text(soft, shard)
        variants = by_pattern.setdefault(error_pattern(shard.key, text), {})
        variants.setdefault(text, []).append(shard.key)
    groups = []
    for pattern, variants in by_pattern.items():
        if len(variants) <= VARIANTS_MAX:
            groups += [ErrorGroup(text, keys, text) for text, keys in variants.items()]
        else:
            keys = sorted(chain.from_iterable(variants.values()))
            groups.append(ErrorGroup(pattern, keys, next(iter(variants))))
    return sorted(groups, key=lambda group: -len(group.keys))


def describe_errors(groups: Sequence[ErrorGroup]) -> str:
    """Quote the commonest errors, each with its count and one of its shards."""
    sentences = []
    for _, keys, error in groups[:GROUPS_NAMED_MAX]:
        who = keys[0] if len(keys) == 1 else f"{len(keys)} shards, such as {keys[0]}"
        sentences.append(f"{who}: {error.rstrip('.') or 'no error is known'}.")
    if others := sum(len(group.keys) for group in groups[GROUPS_NAMED_MAX:]):
        sentences.append(f"{others} shard(s) have other errors.")
    return " ".join(sentences)


def shown_note(note: str) -> str:
    """Reword an automatic park's note, whose stored form calls a failed task a failed start."""
    cause, separator, error = note.partition(_ERROR_IN_NOTE)
    failed = re.fullmatch(r"poison: present at (?P<count>\d+) failed starts, (?P<where>.*)", cause)
    if failed is None:
        return note
    where = failed["where"].replace(" (failed start)", "")
    if failed["count"] == "1":  # a first park takes at least two, and a retry clears them
        return f"it failed again when it was retried, {where}{separator}{error}"
    return f"it failed after {failed['count']} assignment(s), {where}{separator}{error}"
