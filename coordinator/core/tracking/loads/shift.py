"""Follows how far an executor's reports are from the smoothed loads of its shards."""

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from struct import pack
from typing import Final

SHIFT_RATIO: Final = 0.1
"""A sample begins when the reports are off by this fraction, and ends at half of it."""

SAMPLE_S: Final = 30.0
"""A sample is the mean of about this many seconds of reports, at most."""


@dataclass(slots=True)
class LoadShift:
    """The difference in one executor's total, and a fresh load per shard while that is large.

    A second mean for every shard would double the cost of each report.
    """

    excess: float = 0.0
    """Recent reports minus the smoothed loads of the same shards. Moves do not change it."""
    age_s: float = 0.0
    """The time since the sample began; 0 without a sample."""
    sampled_s: float = 0.0
    """How much of that time the sample represents."""
    _was_full: bool = False
    _keys: Sequence[str] = ()
    _loads: Sequence[float] = ()

    def is_large(self, smoothed: float) -> bool:
        """Whether the shards need a sample, given the sum of their smoothed loads."""
        return abs(self.excess) > smoothed * (SHIFT_RATIO / 2 if self.sampled_s else SHIFT_RATIO)

    def add_report(
        self, keys: Sequence[str], loads: Sequence[float], window_s: float, *, is_full: bool
    ) -> None:
        """Begin or continue the sample. It begins again with an overload, to show its cause."""
        if is_full and not self._was_full:
            self.sampled_s = 0.0
        self._was_full = is_full
        if keys is not self._keys:
            self._keys, self._loads = keys, [*map(self.sample().get, keys, loads)]
        self.age_s += window_s
        self.sampled_s = min(self.sampled_s + window_s, SAMPLE_S)
        weight = min(1.0, window_s / self.sampled_s)
        pairs = zip(self._loads, loads, strict=True)
        means = [mean + weight * (load - mean) for mean, load in pairs]
        self._loads = array("d", pack(f"{len(means)}d", *means))  # faster than from the list

    def sample(self) -> dict[str, float]:
        """The fresh loads by key; empty if the smoothed loads are current."""
        return dict(zip(self._keys, self._loads, strict=True))

    def end_sample(self) -> None:
        """Drop the sample."""
        self.age_s, self.sampled_s, self._keys, self._loads = 0.0, 0.0, (), ()
