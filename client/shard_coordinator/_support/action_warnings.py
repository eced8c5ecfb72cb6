"""Warnings that a node sends with an action, and that `shardctl` derives itself for older nodes.

Both use the same words, so that `shardctl` can print each warning once.
"""

import difflib
from collections.abc import Collection, Iterable, Sequence
from heapq import nlargest
from typing import Final

FAILED_STOPS_FORMAT: Final = 3
"""The log format of `stop_failed` events."""

_COMPARED_MAX: Final = 8
"""Names that `difflib` compares. It needs 0.2 ms for each, and a fleet may have thousands."""


def closest_host(host: str, known: Iterable[str]) -> str | None:
    """Return the host that was probably meant, ignoring case and a missing or extra domain."""
    host, names = host.lower(), {name.lower(): name for name in sorted(known)}
    matches = [
        name for name in names if f"{name}.".startswith(f"{host}.") or host.startswith(f"{name}.")
    ] or difflib.get_close_matches(host, _most_alike(host, names), n=1)
    return names[matches[0]] if matches else None


def _most_alike(host: str, names: Iterable[str]) -> list[str]:
    """The names that contain the most of the host's substrings of three characters."""
    parts = {host[start : start + 3] for start in range(len(host))}
    return nlargest(
        _COMPARED_MAX, names, key=lambda name: (sum(map(name.__contains__, parts)), -len(name))
    )


def describe_location(kind: str, name: str) -> str:
    """Such as "on host 'a'" or "in zone 'eu'"."""
    return f"{'in' if kind == 'zone' else 'on'} {kind} {name!r}"


def no_executors(namespace: str, kind: str, name: str, known: Collection[str]) -> list[str]:
    """Warn, with the closest name, unless the host or zone is among the `known` ones."""
    if name in known:
        return []
    hint = f"check the {kind.upper()} column of `shardctl executor list -o wide`"
    if known and (match := closest_host(name, known)):
        hint = f"did you mean {match!r}?"
    return [f"namespace {namespace!r} has no executor {describe_location(kind, name)}; {hint}"]


def unreported_stops(
    format_in_force: int, nodes: Iterable[tuple[str, bool, tuple[int, int] | None]]
) -> list[str]:
    """Warn if failed stops cannot be recorded, given each node's name, reachability and formats."""
    lacking = sorted(
        f"{name} is {'an older version' if is_reachable else 'unreachable'}"
        for name, is_reachable, formats in nodes
        if formats is None or formats[1] < FAILED_STOPS_FORMAT
    )
    if format_in_force >= FAILED_STOPS_FORMAT or not lacking:
        return []
    return [
        (
            f"failed stops are not reported while {' and '.join(lacking)}; look for `stop_failed`"
            " in the leader's log and `callback_failed` in the executors' logs"
        )
    ]


def backed_off_executors(names: Sequence[str]) -> str:
    """Say why a strict drain fails."""
    state = "backed off or cut off after failures (see `shardctl cluster check`)"
    if len(names) == 1:
        return f"executor {names[0]} is {state}: repair or drain it"
    return f"executors {', '.join(names)} are {state}: repair or drain them"
