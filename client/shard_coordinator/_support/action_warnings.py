"""Words that nodes and `shardctl` share."""

from collections.abc import Sequence


def describe_location(kind: str, name: str) -> str:
    """Such as "on host 'a'" or "in zone 'eu'"."""
    return f"{'in' if kind == 'zone' else 'on'} {kind} {name!r}"


def backed_off_executors(names: Sequence[str]) -> str:
    """Say why a strict drain fails."""
    state = "backed off or cut off after failures (see `shardctl cluster check`)"
    if len(names) == 1:
        return f"executor {names[0]} is {state}: repair or drain it"
    return f"executors {', '.join(names)} are {state}: repair or drain them"
