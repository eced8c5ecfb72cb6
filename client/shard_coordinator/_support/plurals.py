"""Writes a number with its noun."""


def counted(count: int, noun: str) -> str:
    """Return "1 shard" or "2 shards", for a noun whose plural ends in an added s."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
