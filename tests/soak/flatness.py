"""Tests whether a metric is flat over time, using linear regression.

Nearby samples are strongly correlated, so each minute counts as one point. Adjacent minutes are
correlated too, so the slope's error is widened by the autocorrelation of the residuals. A metric is
flat if the slope's 95 % confidence interval reaches down to negligible growth and stays below the
leak threshold. The second condition stops a noisy metric from passing.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from math import sqrt
from typing import Final

MINUTE_S: Final = 60.0
AUTOCORRELATION_MAX: Final = 0.9
"""The cap on autocorrelation, because an estimate from 20 points is itself uncertain."""


@dataclass(frozen=True, slots=True)
class Trend:
    """A linear fit over time."""

    mean: float
    per_hour: float
    error_per_hour: float
    """Half of the slope's 95 % confidence interval."""

    def is_flat(self, negligible_per_hour: float, leak_per_hour: float) -> bool:
        """Return whether growth is negligible and a leak can be ruled out."""
        least = self.per_hour - self.error_per_hour
        most = self.per_hour + self.error_per_hour
        return least <= negligible_per_hour and most < leak_per_hour


def trend(points: Sequence[tuple[float, float]]) -> Trend:
    """Fit time-ordered (seconds, value) pairs. Fewer than four minutes count as flat."""
    minutes = [
        [figure for _, figure in group]
        for _, group in groupby(points, key=lambda point: int(point[0] // MINUTE_S))
    ]
    ys = [sum(group) / len(group) for group in minutes]
    xs = [at * MINUTE_S / 3600.0 for at in range(len(ys))]
    mean = sum(ys) / len(ys) if ys else 0.0
    if len(ys) < 4:
        return Trend(mean, 0.0, 0.0)
    x_mean = sum(xs) / len(xs)
    x_variation = sum((a - x_mean) ** 2 for a in xs)
    slope = sum((a - x_mean) * (b - mean) for a, b in zip(xs, ys, strict=True)) / x_variation
    residuals = [b - mean - slope * (a - x_mean) for a, b in zip(xs, ys, strict=True)]
    squares = sum(one**2 for one in residuals)
    autocorrelation = _autocorrelation(residuals, squares)
    error = sqrt(squares / (len(ys) - 2) / x_variation) * sqrt(
        (1.0 + autocorrelation) / (1.0 - autocorrelation)
    )
    return Trend(mean, slope, _student_t(len(ys) - 2) * error)


def _autocorrelation(residuals: Sequence[float], squares: float) -> float:
    """Return the lag-1 autocorrelation of the residuals, at least 0."""
    if squares <= 0.0:
        return 0.0
    return min(AUTOCORRELATION_MAX, max(0.0, sum(a * b for a, b in pairwise(residuals)) / squares))


def _student_t(freedom: int) -> float:
    """Approximate Student's t for a 95 % interval, within 1 % from ten degrees of freedom."""
    return 1.96 + 2.4 / freedom + 3.0 / freedom**3
