"""Commands that raise epochs above those of a previous cluster."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class RaiseEpochFloor:
    """Make every later epoch higher than `above`. No effect if that is already the case."""

    above: int
    at_ms: int
    by: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReissueEpochs:
    """Give each listed shard whose epoch is at most `above` a new one, on the same executor."""

    namespace: str
    keys: tuple[str, ...]
    above: int
    at_ms: int
